"""Targets for the parsers of the Redis gateway."""

from contextlib import suppress

from kvstore.redis.errors import RedisError
from kvstore.redis.protocol.patterns import literal_prefix, matcher
from kvstore.redis.protocol.requests import ProtocolError, RequestReader

REQUESTS = (
    b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$4\r\na\r\nb\r\n",
    b"*2\r\n$3\r\nGET\r\n$0\r\n\r\n",
    b"*0\r\n*-1\r\n\r\nPING\n",
    rb'''SET "a b" 'it\'s' "\x41\n"''' + b"\r\n",
)
PATTERNS = (b"user:*", b"u?er:[0-9a]*x", rb"[^\]a-c]*\**", b"*a*a*a*a*b")
NAMES = (b"", b"user:1x", b"a" * 300, b"\xff*\n")


def redis_requests(mutator):
    """Pipelines of commands: the result does not depend on how the bytes are split."""
    rng = mutator.rng
    stream = damaged(mutator, b"".join(rng.choices(REQUESTS, k=rng.randint(1, 3))))
    first, second = sorted(rng.choices(range(len(stream) + 1), k=2))
    commands, is_valid = parsed(stream)
    assert parsed(stream[:first], stream[first:second], stream[second:]) == (commands, is_valid)
    assert parsed(*map(encoded, commands)) == (commands, True)
    return is_valid and bool(commands)


def redis_patterns(mutator):
    """Patterns of KEYS and SCAN, which read only the names with the pattern's literal prefix."""
    pattern = damaged(mutator, mutator.pick(PATTERNS))
    with suppress(RedisError):
        matches = list(filter(matcher(pattern), NAMES))
        assert all(name.startswith(literal_prefix(pattern)) for name in matches)
        return bool(matches)


def damaged(mutator, data):
    if mutator.rng.random() < 0.5:
        return mutator.raw(data)
    return mutator.text(data.decode()).encode(errors="surrogatepass")


def parsed(*pieces):
    """Return the commands before the first error, and whether there was no error."""
    reader, commands = RequestReader(), []
    try:
        for piece in pieces:
            reader.feed(piece)
            commands += iter(reader.next, None)
    except ProtocolError:
        return commands, False
    return commands, True


def encoded(command):
    strings = (b"$%d\r\n%b\r\n" % (len(word), word) for word in command)
    return b"*%d\r\n%b" % (len(command), b"".join(strings))
