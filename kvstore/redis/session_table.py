"""The table of commands that a session carries out itself, outside of any transaction."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple

from kvstore.redis.errors import RedisError


class SessionCommand(NamedTuple):
    """A Redis command, such as SUBSCRIBE, that the client's session runs outside of a transaction.

    Attributes:
        name: The command's name in lower case.
        run: The implementation. Returns a sequence of replies, usually of length one.
        arity: The number of arguments, including the name. A negative number is a minimum.
        in_multi: What happens if a client sends the command inside a MULTI:

            - "now": the command runs at once, as EXEC does.
            - "later": the command is queued, and runs after the transaction.
            - "never": the command is refused.
            - "twin": a second implementation (the `Command` of the same name) runs inside the
              transaction. This is for commands that read the whole database, such as KEYS. If the
              database has several shards, "twin" acts like "never", because a transaction can
              cover only one shard.
        is_open: Whether the command is allowed before authentication.
    """

    name: str
    run: Callable[..., Awaitable[Sequence[Any]]]
    arity: int
    in_multi: str
    is_open: bool

    def check(self, arguments: Sequence[bytes]) -> None:
        """Check the number of arguments.

        Raises:
            RedisError: the number of arguments is wrong.
        """
        count = len(arguments) + 1
        is_valid = count == self.arity if self.arity > 0 else count >= -self.arity
        if not is_valid:
            raise RedisError(f"ERR wrong number of arguments for '{self.name}' command")


SESSION_COMMANDS: Final[dict[str, SessionCommand]] = {}


def session_command(
    name: str, arity: int, *, in_multi: str = "later", is_open: bool = False, many: bool = False
) -> Callable[[Callable[..., Awaitable[Any]]], Callable[..., Awaitable[Any]]]:
    """Return a decorator that registers a Redis command that runs outside of any transaction.

    With `many`, the decorated function returns a sequence of replies instead of a single reply. The
    other arguments are described in `SessionCommand`.
    """

    def register(run: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def answers(session: object, *arguments: bytes) -> Sequence[Any]:
            answer = await run(session, *arguments)
            return answer if many else (answer,)

        SESSION_COMMANDS[name] = SessionCommand(name, answers, arity, in_multi, is_open)
        return run

    return register


def unknown(name: str, what: bytes) -> RedisError:
    """Return the error for an unknown subcommand."""
    shown = what[:64].decode(errors="replace")
    return RedisError(f"ERR unknown subcommand or wrong number of arguments for '{shown}'. {name}")
