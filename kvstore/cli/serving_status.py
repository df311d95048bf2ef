"""`kvstore models replicas`, `canary`, `limit` and `usage`: monitor and control model serving."""

import asyncio
from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final

import click

from kvstore.cli.output import cluster_options, connect, output_option, print_rows
from kvstore.cli.rollouts import is_unknown_model
from kvstore.errors import BadRequest, KVError

NAMES_TIMEOUT_S: Final = 2.0
"""How long `usage` waits for the names of the tokens, before it shows their ids instead."""


@click.command(short_help="List the running model replicas and gateways.")
@cluster_options
@output_option
def replicas(url: str, timeout: float, output: str) -> None:
    """List the running model replicas (inference servers) and gateways.

    The column WANTS is the model revision that a replica should serve. If the replica does not
    serve that revision, the column REASON says why.
    """
    from kvstore.serving.records import PREFIX, ReplicaRecord, read

    rows: list[tuple[object, ...]] = []
    with connect(url, timeout) as db:
        for key, value in db.scan(PREFIX):
            kind, _, rest = str(key).removeprefix(PREFIX).partition(":")
            record = read(ReplicaRecord, value) if kind == "replica" else None
            if record is not None:
                is_idle = record.wanted == 0 or record.has_failed
                serves = _revision(record.revision) or ("nothing" if is_idle else "starting")
                name = rest.removeprefix(f"{record.model}:")
                wants = _revision(record.wanted)
                rows.append(
                    (name, record.model, serves, record.alias, record.url, wants, record.reason)
                )
            elif kind == "gateway":
                rows.append((rest, "", "gateway", "", value["url"], "", ""))
    print_rows(output, ("name", "model", "serves", "alias", "url", "wants", "reason"), rows)


def _revision(number: int | None) -> str:
    from kvstore.serving.records import EXTERNAL

    if number == EXTERNAL:
        return "external engine"
    return f"revision {number}" if number else ""


@click.command()
@cluster_options
@click.argument("name")
@click.argument("percent", type=click.FloatRange(0, 100))
def canary(url: str, timeout: float, name: str, percent: float) -> None:
    """Send PERCENT of a model's conversations to its canary revision.

    The canary is the revision with the alias "canary". At least one replica must serve it. Start
    one with: kvstore models serve NAME --alias canary -- ENGINE...
    """
    from kvstore.models.aio.trials import canary_key

    with connect(url, timeout) as db:
        db.put(canary_key(name), percent / 100)
        if is_unknown_model(db, name):  # no error: a script may set the share before it publishes
            click.echo(
                f"warning: there is no model {name!r}, so the share has no effect yet: "
                "check the name with `kvstore models list`",
                err=True,
            )


@click.command()
@cluster_options
@click.argument("key")
@click.option("--requests", type=click.IntRange(1), help="Maximum requests per minute.")
@click.option("--tokens", type=click.IntRange(1), help="Maximum text tokens per minute.")
@click.option(
    "--unlimited",
    type=click.Choice(["requests", "tokens"]),
    multiple=True,
    help="Remove this limit, overriding the gateways' default.",
)
def limit(
    url: str, timeout: float, key: str, unlimited: tuple[str, ...], **limits: int | None
) -> None:
    """Set an API key's limits on requests and text tokens per minute.

    The API key KEY is the name of an access token (`kvstore tokens list`), or "anybody" for callers
    of a cluster without access tokens. A limit that you do not specify is left unchanged. Without
    options, the key's own limits are removed, and the gateways' default limits apply again.
    """
    from kvstore.serving.gateway.callers import ANYBODY
    from kvstore.serving.records import limits_key

    ids = {ANYBODY: ANYBODY}
    try:
        ids |= {name: id_ for id_, name in _token_names(url, timeout).items()}
    except KVError:
        if key != ANYBODY:  # without the list, it is unknown whether the token exists
            raise
    if key not in ids:
        raise BadRequest(f"there is no token {key!r}; there are: {', '.join(sorted(ids))}")
    given = {name: count for name, count in limits.items() if count is not None}
    if both := given.keys() & unlimited:
        raise BadRequest(f"give either --{min(both)} or --unlimited {min(both)}")
    named = given | dict.fromkeys(unlimited)
    with connect(url, timeout) as db:
        if named:
            db.update(limits_key(ids[key]), lambda before: (before or {}) | named)
        else:
            db.delete(limits_key(ids[key]))


@click.command(short_help="Show requests and text tokens by API key and model.")
@cluster_options
@output_option
@click.option(
    "--days",
    type=click.IntRange(1, 400),
    default=30,
    show_default=True,
    help="Number of days to include.",
)
def usage(url: str, timeout: float, output: str, days: int) -> None:
    """Show the number of requests and text tokens, by API key and model.

    The column FIRST-TEXT is the average time to the first token of a streamed response.
    """
    from kvstore.serving.gateway.callers import ANYBODY
    from kvstore.serving.records import KEY_NAMES, USAGE

    first = f"{datetime.now(UTC) - timedelta(days=days - 1):%Y-%m-%d}"
    counts: Counter[tuple[str, str, str]] = Counter()
    with connect(url, timeout) as db:
        for stored, count in db.scan(USAGE):
            day, caller, model, what = str(stored).removeprefix(USAGE).split(":")
            if day >= first:
                counts[caller, model, what] += count
        names = {ANYBODY: ANYBODY}
        with suppress(KVError):  # only administrators may list tokens
            names |= _token_names(url, NAMES_TIMEOUT_S)
        unnamed = {caller for caller, _, _ in counts} - names.keys()
        if unnamed:
            with suppress(KVError):  # the caller's token may not read them
                stored_names = db.get_many([f"{KEY_NAMES}{id_}" for id_ in unnamed])
                names |= {id_: stored_names.get(f"{KEY_NAMES}{id_}", id_) for id_ in unnamed}
    kinds = ("requests", "prompt_tokens", "answer_tokens")
    rows = []
    for caller, model in sorted({(caller, model) for caller, model, _ in counts}):
        used = {what: counts[caller, model, what] for what in (*kinds, "first_text_ms", "streams")}
        mean_ms = used["first_text_ms"] / used["streams"] if used["streams"] else None
        first_text = None if mean_ms is None else f"{mean_ms / 1_000:.2f} s"
        rows.append((names.get(caller, caller), model, *map(used.get, kinds), first_text))
    print_rows(output, ("key", "model", *kinds, "first_text"), rows)


def _token_names(url: str, timeout_s: float) -> dict[str, str]:
    """Map the ids of access tokens to their names.

    Raises:
        AuthError: The caller is no administrator, or the cluster has no access tokens.
        Unavailable: The tokens cannot be read now.
    """
    from kvstore.client.token_record import open_token_record

    async def read() -> dict[str, str]:
        async with open_token_record(url) as record:
            stored = await record.read(max(1, int(1_000 * timeout_s)))
        return {token.id: token.name for token in stored.tokens.tokens}

    return asyncio.run(read())
