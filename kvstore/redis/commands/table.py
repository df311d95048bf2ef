"""The command registry, and helpers that parse arguments.

A command is a function of a transaction and its arguments, registered under its name:

    @command("strlen", arity=2, reads=True)
    def strlen(tx, name): ...

``arity`` includes the command's name. A negative arity is a minimum: more arguments may follow.
``keys`` gives the positions of the keys as (first, last, step), where a negative last position
counts from the end. If the positions vary, the function ``finds`` returns the keys instead.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from inspect import CO_VARARGS
from typing import Any, Final, NamedTuple

from kvstore.redis.errors import RedisError, not_a_float, not_an_integer, syntax_error
from kvstore.redis.storage.transaction import Transaction

Keys = tuple[int, int, int]
NO_KEYS: Final = (0, 0, 0)
ONE_KEY: Final = (1, 1, 1)
ALL_KEYS: Final = (1, -1, 1)

INTEGER_MIN = -(2**63)
INTEGER_MAX = 2**63 - 1


class Command(NamedTuple):
    """The definition of a Redis command that runs in a transaction.

    Attributes:
        name: The command's name in lower case.
        run: The implementation, called with a transaction and the arguments.
        arity: The number of arguments, including the name. A negative number is a minimum.
        most: The maximum number of arguments that `run` accepts, including the name.
        keys: The positions of the keys among the arguments, as (first, last, step).
        reads: Whether the command only reads.
        joined: A function that combines per-key replies into one. In a database that is spread
            over all nodes, the command then runs once per key. If None, all keys of the command
            must be in one partition (shard).
        finds: A function that extracts the keys from the arguments. It replaces `keys` if the
            positions vary, as with ``numkeys``.
        waits: A function that extracts a blocking command's timeout in seconds from the arguments.
            A result of 0 means no timeout, and None means that the command does not block.
    """

    name: str
    run: Callable[..., Any]
    arity: int
    most: float
    keys: Keys
    reads: bool
    joined: Callable[[list[Any]], Any] | None
    finds: Callable[[Sequence[bytes]], list[bytes]] | None
    waits: Callable[[Sequence[bytes]], float | None] | None

    def keys_of(self, arguments: Sequence[bytes]) -> list[bytes]:
        """Return the keys among the arguments, which do not include the name of the command."""
        if self.finds is not None:
            return self.finds(arguments)
        first, last, step = self.keys
        if not first:
            return []
        end = last if last > 0 else len(arguments) + last + 1
        return list(arguments[first - 1 : end : step])

    def execute(self, tx: Transaction, arguments: Sequence[bytes]) -> Any:
        """Validate the arguments and run the command. For use inside a MULTI or script."""
        if not self.accepts(len(arguments)):
            raise RedisError(f"ERR wrong number of arguments for '{self.name}' command")
        if self.finds is not None:
            self.finds(arguments)
        if self.waits is not None:
            self.waits(arguments)
        return self.run(tx, *arguments)

    def accepts(self, count: int) -> bool:
        """Whether the command accepts `count` arguments, not counting its name."""
        most = self.arity if self.arity > 0 else self.most
        return abs(self.arity) <= count + 1 <= most


COMMANDS: Final[dict[str, Command]] = {}


def command(
    name: str,
    arity: int,
    *,
    keys: Keys = ONE_KEY,
    reads: bool = False,
    joined: Callable[[list[Any]], Any] | None = None,
    finds: Callable[[Sequence[bytes]], list[bytes]] | None = None,
    waits: Callable[[Sequence[bytes]], float | None] | None = None,
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a decorator that registers a function as the Redis command ``name``.

    ``arity`` is the number of arguments including the name; a negative number is a minimum. The
    other parameters become the attributes of the same names in `Command`, which describes them.
    """

    def register(run: Callable[..., Any]) -> Callable[..., Any]:
        code = run.__code__
        most = math.inf if code.co_flags & CO_VARARGS else code.co_argcount
        COMMANDS[name] = Command(name, run, arity, most, keys, reads, joined, finds, waits)
        return run

    return register


def counted_keys(
    at: int,
    before: int = 0,
    *,
    too_few: str = "ERR numkeys should be greater than 0",
    too_many: str = "ERR syntax error",
) -> Callable[[Sequence[bytes]], list[bytes]]:
    """Return a function that extracts the keys from arguments like ``numkeys key [key ...]``.

    Args:
        at: The index of ``numkeys`` among the arguments.
        before: The number of additional keys at the start of the arguments, such as a destination.
        too_few: The error message if ``numkeys`` is not positive.
        too_many: The error message if fewer than ``numkeys`` arguments follow.
    """

    def find(arguments: Sequence[bytes]) -> list[bytes]:
        number = at_least(1, arguments[at], too_few)
        if at + number > len(arguments) - 1:
            raise RedisError(too_many)
        return [*arguments[:before], *arguments[at + 1 : at + 1 + number]]

    return find


def integer(text: bytes) -> int:
    """Parse a signed 64-bit integer. Spaces, a plus sign and leading zeros are not allowed.

    Raises:
        RedisError: the text is not such an integer.
    """
    try:
        number = int(text)
    except ValueError:
        raise not_an_integer() from None
    if not INTEGER_MIN <= number <= INTEGER_MAX or b"%d" % number != text:
        raise not_an_integer()
    return number


def at_least(least: int, text: bytes, fault: str) -> int:
    """Parse an integer that must be at least `least`.

    Raises:
        RedisError: with the message `fault`, if the text is not an integer or is too small.
    """
    with suppress(RedisError):
        if (number := integer(text)) >= least:
            return number
    raise RedisError(fault)


def real(text: bytes) -> float:
    """Parse a float. Infinity is accepted, NaN is not.

    Raises:
        RedisError: the text is not a valid float.
    """
    try:
        number = float(text)
    except ValueError:
        raise not_a_float() from None
    if math.isnan(number) or b"_" in text or text != text.strip():
        raise not_a_float()
    return number


def seconds_at(index: int) -> Callable[[Sequence[bytes]], float]:
    """Return a function that parses the timeout argument at `index`, in seconds (0: forever)."""

    def read(arguments: Sequence[bytes]) -> float:
        try:
            time = real(arguments[index])
        except RedisError:
            raise RedisError("ERR timeout is not a float or out of range") from None
        if time < 0:
            raise RedisError("ERR timeout is negative")
        return min(time, 1e9)

    return read


class Options:
    """Parser for the options that follow a Redis command's fixed arguments.

    Looking up an option removes it from the arguments. The example finds the flag NX, given in
    lower case, and the value of EX. PX is absent, and `end` checks that no argument is left.

    >>> options = Options((b"nx", b"EX", b"10"))
    >>> options.flag("NX"), options.value("EX"), options.value("PX"), options.end()
    (True, b'10', None, None)
    """

    def __init__(self, arguments: Sequence[bytes]) -> None:
        self.rest = list(arguments)
        """The arguments that have not been consumed yet."""
        self._names = [argument.upper().decode("latin-1") for argument in arguments]

    def flag(self, name: str) -> bool:
        """Consume an option that has no value, and return whether it was present."""
        if name not in self._names:
            return False
        self._consume(self._names.index(name), 1)
        return True

    def values(self, name: str, number: int) -> list[bytes] | None:
        """Consume an option and return its `number` values, or None if the option is absent."""
        if name not in self._names:
            return None
        at = self._names.index(name)
        found = self.rest[at + 1 : at + 1 + number]
        if len(found) < number:
            raise syntax_error()
        self._consume(at, 1 + number)
        return found

    def value(self, name: str) -> bytes | None:
        """Consume an option and return its value, or None if the option is absent."""
        found = self.values(name, 1)
        return None if found is None else found[0]

    def value_or(self, name: str, default: bytes) -> bytes:
        """Consume an option and return its value, even if empty, or `default` if it is absent."""
        found = self.value(name)
        return default if found is None else found

    def end(self) -> None:
        """Check that all arguments have been consumed.

        Raises:
            RedisError: an argument is left, such as an unknown or repeated option.
        """
        if self.rest:
            raise syntax_error()

    def _consume(self, at: int, number: int) -> None:
        del self.rest[at : at + number]
        del self._names[at : at + number]


def count_up_to_limit(
    keys: bytes, rest: Sequence[bytes], count: Callable[[Sequence[bytes]], int]
) -> int:
    """Parse the arguments of SINTERCARD or ZINTERCARD, and return the count, capped at LIMIT.

    Args:
        keys: The command's first argument, ``numkeys``.
        rest: The remaining arguments, ``key [key ...] [LIMIT limit]``.
        count: Returns the size of the intersection, given the key names.
    """
    names = rest[: integer(keys)]
    options = Options(rest[integer(keys) :])
    most = at_least(0, options.value_or("LIMIT", b"0"), "ERR LIMIT can't be negative")
    options.end()
    found = count(names)
    return min(most, found) if most else found


def keys_to_pop(keys: bytes, rest: Sequence[bytes]) -> tuple[Sequence[bytes], bytes, int]:
    """Parse the arguments of LMPOP or ZMPOP; return the keys, the end to pop from, and the count.

    The arguments have the form ``numkeys key [key ...] side [COUNT count]``. The parameter `keys`
    is ``numkeys``, and `rest` is everything after it.
    """
    number = integer(keys)
    if len(rest) <= number:
        raise syntax_error()
    options = Options(rest[number + 1 :])
    count = at_least(1, options.value_or("COUNT", b"1"), "ERR count should be greater than 0")
    options.end()
    return rest[:number], rest[number].upper(), count


def bounds(start: bytes, stop: bytes, length: int) -> tuple[int, int]:
    """Convert inclusive Redis indices to slice bounds. Negative indices count from the end."""
    first = integer(start)
    last = integer(stop)
    first = max(0, first + length) if first < 0 else first
    last = last + length if last < 0 else last
    return first, max(first, min(length, last + 1))
