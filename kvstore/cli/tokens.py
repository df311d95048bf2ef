"""`kvstore tokens`: manage the tokens with which programs reach the cluster."""

import asyncio
import time
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

import click

from kvstore.cli.help_layout import Command
from kvstore.cli.output import Duration, cluster_options, connect, output_option, print_rows
from kvstore.errors import AuthError, BadRequest, KVError, OutcomeUnknown, Unavailable
from kvstore.system.paths import exists

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from kvstore.client.token_record import TokenRecord
    from kvstore.security.tokens import Token


PROPAGATION_S: Final = 2.0
"""Time until all nodes accept a new token. They reload the token list every second."""

POLL_S: Final = 0.1


@click.group()
def tokens() -> None:
    """Create, list and revoke tokens, which allow programs to read and write certain keys.

    A program passes its token in KVSTORE_TOKEN, in the address (kv://TOKEN@HOST), or over HTTP in
    the header 'Authorization: Bearer TOKEN'. These commands need a token that was created with
    --admin. Without any token, they use the admin.crt in the folder KVSTORE_CERTS.

    Wrong tokens are throttled. After five in a row from one address, further attempts are refused
    for increasing periods. Valid tokens still work.
    """


@tokens.command(
    cls=Command, examples=["kvstore tokens create shop --read cart: --write cart: --expires 90d"]
)
@cluster_options
@click.argument("name")
@click.option("--read", multiple=True, metavar="PREFIX", help="Allow reading keys under PREFIX.")
@click.option("--write", multiple=True, metavar="PREFIX", help="Allow writing keys under PREFIX.")
@click.option("--read-all", is_flag=True, help="Allow reading all keys.")
@click.option("--write-all", is_flag=True, help="Allow writing all keys.")
@click.option("--metrics", is_flag=True, help="Allow reading metrics and status, but not keys.")
@click.option(
    "--backup", is_flag=True, help="Allow taking backups, which includes reading all keys."
)
@click.option("--admin", is_flag=True, help="Allow everything.")
@click.option(
    "--expires",
    type=Duration(),
    metavar="TIME",
    help="Lifetime of the token, such as 90d.  [default: unlimited]",
)
def create(
    url: str,
    timeout: float,
    name: str,
    read: tuple[str, ...],
    write: tuple[str, ...],
    read_all: bool,
    write_all: bool,
    metrics: bool,
    backup: bool,
    admin: bool,
    expires: float | None,
) -> None:
    """Create an access token called NAME, and print it.

    The token is shown only once, because the cluster stores only its hash. Before it exits, the
    command waits briefly for the new token to reach all nodes.

    A write-only token can learn whether a key exists, through a conditional write under its prefix.
    Refusals outside its prefixes do not reveal this.
    """
    from kvstore.security.tokens import TokenList, create_token

    scopes = (("--read", read, read_all), ("--write", write, write_all))
    if empty := [option for option, prefixes, is_all in scopes if "" in prefixes and not is_all]:
        flags = " ".join(f"{option}-all" for option in empty)
        raise BadRequest(
            f"an empty prefix in {' and '.join(empty)} would grant all keys; no token was created. "
            f"If you want that, add {flags}"
        )
    now_s = _cluster_time_s(url, timeout)

    def add(known: TokenList) -> tuple[TokenList, tuple[str, set[Token]]]:
        changed, text = create_token(
            known,
            name,
            read=[b""] if read_all else [prefix.encode() for prefix in read],
            write=[b""] if write_all else [prefix.encode() for prefix in write],
            metrics=metrics,
            backup=backup,
            admin=admin,
            expires=0 if expires is None else int(now_s + expires),
            now_s=int(now_s),
        )
        return changed, (text, set(known.tokens) - set(changed.tokens))

    try:
        text, expired = _run(url, lambda record: record.change(add, _ms(timeout)))
    except OutcomeUnknown as error:
        raise OutcomeUnknown(
            f"the token {name!r} may exist now, but nobody knows its secret: run `kvstore tokens "
            f"revoke {name}`, and create it again ({error})",
            "",
        ) from error
    click.echo(text)
    _keep_names(url, timeout, expired, "expired")
    time.sleep(PROPAGATION_S)


@tokens.command(name="list")
@cluster_options
@output_option
def list_(url: str, timeout: float, output: str) -> None:
    """List the tokens, without their secrets."""
    stored = _run(url, lambda record: record.read(_ms(timeout)))
    rows = [
        (
            token.name,
            "everything" if token.admin else _reads(token),
            "everything" if token.admin else _prefixes(token.write),
            _date(token.created),
            _date(token.expires) if token.expires else "never",
        )
        for token in sorted(stored.tokens.tokens, key=lambda token: token.name)
    ]
    print_rows(output, ("name", "reads", "writes", "created", "expires"), rows)


@tokens.command()
@cluster_options
@click.argument("name")
def revoke(url: str, timeout: float, name: str) -> None:
    """Revoke the access token NAME.

    Nodes reject the token within 2 seconds. Open connections that use it are closed.

    An isolated node still accepts a revoked token. It uses the tokens that it knows until it
    reaches the others, even after a restart. A node that has not loaded any tokens yet asks callers
    to retry.
    """
    from kvstore.security.tokens import TokenList, revoke_token

    def remove(known: TokenList) -> tuple[TokenList, set[Token]]:
        changed = revoke_token(known, name)
        return changed, set(known.tokens) - set(changed.tokens)

    revoked = _run(url, lambda record: record.change(remove, _ms(timeout)))
    click.echo(f"{name} is revoked", err=True)
    _keep_names(url, timeout, revoked, "revoked")


def _cluster_time_s(url: str, timeout: float) -> float:
    """Return the cluster's time, by which a new token expires and old ones are removed.

    It is unknown for a moment after a node's start, and after a jump of any clock (rule 50).
    """
    from kvstore.client.lowlevel import cluster_time, run_flow

    deadline = time.monotonic() + timeout
    with connect(url, timeout) as db:
        while not (unix_ms := run_flow(db, cluster_time)) and time.monotonic() < deadline:
            time.sleep(POLL_S)
    if not unix_ms:
        raise Unavailable(
            "no token was created, because the cluster does not know the time: its clocks "
            "disagree, or most machines are down. Run `kvstore status`"
        )
    return unix_ms / 1_000


def _keep_names(url: str, timeout: float, removed: set[Token], why: str) -> None:
    """Store the names of access tokens that were just removed, for `kvstore models usage`.

    The serving gateway counts model usage by token id. The usage report needs the stored name to
    label the usage of a token that no longer exists. If the cluster has no usage counters, nothing
    is stored.

    ``why`` is "expired" or "revoked", and is appended to each name.
    """
    from kvstore.serving.records import KEY_NAMES, USAGE, USAGE_KEPT_S

    if not removed:
        return
    # Errors are ignored: `usage` then shows the token's id instead of its name.
    with suppress(KVError), connect(url, timeout) as db:
        if next(iter(db.scan(USAGE)), None) is not None:
            for token in removed:
                db.put(f"{KEY_NAMES}{token.id}", f"{token.name} ({why})", ttl=USAGE_KEPT_S)


def _run[T](url: str, work: Callable[[TokenRecord], Awaitable[T]]) -> T:
    """Connect to the cluster, and run ``work`` on the record that lists its access tokens."""
    from kvstore.client.address import parse_url
    from kvstore.client.token_record import open_token_record

    async def run() -> T:
        async with open_token_record(url) as record:
            return await work(record)

    try:
        return asyncio.run(run())
    except AuthError as error:
        credentials = parse_url(url).credentials
        if credentials.token and credentials.certs and exists(credentials.certs / "admin.key"):
            advice = "To use admin.crt instead of the token, unset KVSTORE_TOKEN"
            raise AuthError(f"{error}. {advice}", reason=error.reason) from error
        raise


def _ms(seconds: float) -> int:
    return max(1, int(1_000 * seconds))


def _reads(token: Token) -> str:
    if token.backup:
        return "all-keys,backups"
    return _prefixes(token.read) or "metrics"


def _prefixes(prefixes: tuple[bytes, ...]) -> str:
    return ",".join(prefix.decode("utf-8", "replace") or "all-keys" for prefix in prefixes)


def _date(unix_s: int) -> str:
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%d}"
