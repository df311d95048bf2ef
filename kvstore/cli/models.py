"""`kvstore models`: the registry of trained models on the command line."""

import math
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from kvstore.cli.help_layout import Command
from kvstore.cli.output import (
    Size,
    cluster_options,
    connect,
    output_option,
    print_json,
    print_rows,
)
from kvstore.cli.progress import TransferBar
from kvstore.cli.rollouts import Served, promoting, served, wait_for_replicas, wait_options
from kvstore.cli.serving import gateway, serve
from kvstore.cli.serving_status import canary, limit, replicas, usage
from kvstore.cli.text import shown
from kvstore.common.setting_values import user_path
from kvstore.common.store_paths import key_of
from kvstore.common.units import human_bytes
from kvstore.errors import BadRequest, SetupError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from kvstore.models import Registry

_COLUMNS = ("revision", "created", "size", "metrics", "tags", "current", "aliases")


class _NumberOrAlias(click.ParamType):  # type: ignore[type-arg]
    """A command line argument that names a revision by its number or alias."""

    name = "revision"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> int | str:
        """Parse a revision argument: return a revision number as an int, and an alias as text."""
        return int(value) if str(value).isdecimal() else str(value)


class _UserPath(click.Path):
    """A path argument that expands ~ to the home directory, even if the shell did not."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the path, after the checks of `click.Path`."""
        return super().convert(user_path(value), param, ctx)


class _LocalOrStoredPath(_UserPath):
    """A path on this machine, or a kv:// path, which stays text."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return the path. Only a local one is checked here."""
        # An empty path stays text too, which `publish` refuses. As a `Path`, it would be ".".
        stays_text = isinstance(value, str) and (not value or key_of(value) is not None)
        return value if stays_text else super().convert(value, param, ctx)


@click.group()
def models() -> None:
    """Publish, promote and fetch revisions of trained models.

    A revision never changes. One revision of a model is the current one: services load it, and
    switch when you promote another revision. You can also give a revision an alias, such as canary.
    """


for _command in (serve, gateway, replicas, canary, limit, usage):
    models.add_command(_command)


@contextmanager
def _registry(url: str, timeout: float) -> Iterator[Registry]:
    """Connect to a cluster, and provide its model registry for a ``with`` block."""
    from kvstore.models import Registry  # takes long to load, as it needs the client

    try:
        with connect(url, timeout) as db:
            yield Registry(db)
    except OSError as error:
        if error.filename is None:  # an error of stdout, such as a closed pipe
            raise
        raise SetupError(f"{error.filename}: {error.strerror}") from error


@contextmanager
def _progress(name: str) -> Iterator[Callable[[int, int], None]]:
    """Yield a callback that shows the progress of a model's transfer on a terminal."""
    last = 0
    with TransferBar() as bar:

        def show(done: int, total: int) -> None:
            nonlocal last
            if done == 0:
                bar.begin(name, total, 0)
            bar.advance(done - last)
            last = done

        yield show


def _metrics(_context: object, _option: object, pairs: tuple[str, ...]) -> dict[str, float]:
    found = {}
    for pair in pairs:
        name, _, number = pair.partition("=")
        try:
            found[name] = float(number)
            is_valid = bool(name)
        except ValueError:
            is_valid = False
        if not is_valid:
            raise click.BadParameter(f"{pair!r} is not a metric: for example, write accuracy=0.97")
    return found


@models.command(
    cls=Command, examples=["kvstore models publish digits ./out --metric accuracy=0.97 --promote"]
)
@cluster_options
@click.argument("name")
@click.argument(
    "files",
    nargs=-1,
    required=True,
    type=_LocalOrStoredPath(exists=True, path_type=Path),
    metavar="FILES",
)
@click.option(
    "--metric",
    "metrics",
    multiple=True,
    metavar="NAME=NUMBER",
    callback=_metrics,
    help="A metric to record, such as accuracy=0.97; repeatable.",
)
@click.option("--tag", "tags", multiple=True, help="A label for the revision; repeatable.")
@click.option("--keep", type=click.IntRange(1), metavar="N", help="Remove all but N revisions.")
@click.option("--promote", is_flag=True, help="Make it the current revision, too.")
@click.option(
    "--exclude", multiple=True, metavar="PATTERN", help="Leave out these files, such as '*.pt'."
)
@click.option(
    "--include",
    multiple=True,
    metavar="PATTERN",
    help="Publish these anyway, such as a private key, .env, .git or .cache/huggingface.",
)
@click.option(
    "--check/--no-check",
    default=True,
    help="Check the content: reject truncated or missing weights, and warn about other problems.",
)
def publish(
    url: str,
    timeout: float,
    name: str,
    files: tuple[Path | str, ...],
    promote: bool,
    **options: Any,
) -> None:
    """Store a new revision of the model NAME, and print its number.

    FILES is one folder, or one or more files. A path such as kv://runs/7/final is in the store.

    Exclude files that are still being written. For the files that are refused, see Registry.publish
    in docs/reference/api/models.md.
    """
    source = files[0] if len(files) == 1 else files
    with _registry(url, timeout) as registry, _progress(name) as progress:
        revision = registry.publish(name, source, progress=progress, **options)
    if promote:
        with promoting(url, timeout, name) as registry:
            registry.promote(name, revision.number)
    click.echo(revision.number)


@models.command(cls=Command, examples=["kvstore models promote digits 4"])
@cluster_options
@click.argument("name")
@click.argument("revision", type=_NumberOrAlias())
@click.option("--as", "alias", help="Give it this alias instead, such as canary.")
@click.option(
    "--allow-api-change",
    is_flag=True,
    help="Serve it even if it does not support the served revision's endpoint, such as chat.",
)
@wait_options
def promote(
    url: str,
    timeout: float,
    name: str,
    revision: int | str,
    alias: str | None,
    allow_api_change: bool,
    wait: bool,
    wait_timeout: float,
) -> None:
    """Make a revision the current one.

    If the model's serving replicas refused this revision earlier, they try to load it again.
    """
    with promoting(url, timeout, name) as registry:
        number = registry.promote(
            name, revision, alias=alias, allow_api_change=allow_api_change
        ).number
    click.echo(f"revision {number} of {name} is {alias or 'current'}", err=True)
    if wait:
        wait_for_replicas(url, timeout, name, number, alias, wait_timeout)


@models.command()
@cluster_options
@click.argument("name")
@click.argument("alias")
def demote(url: str, timeout: float, name: str, alias: str) -> None:
    """Remove an alias, such as canary, from a model.

    Programs that watch the alias keep the revision that they have loaded. There is one exception:
    model servers that were started with --alias canary stop serving when that alias is removed.
    """
    with _registry(url, timeout) as registry:
        registry.demote(name, alias)


@models.command()
@cluster_options
@click.argument("name")
@click.argument("revisions", type=int, nargs=-1)
@click.option("--all", "whole", is_flag=True, help="Delete the model with all its revisions.")
def delete(url: str, timeout: float, name: str, revisions: tuple[int, ...], whole: bool) -> None:
    """Delete the given REVISIONS of the model NAME.

    REVISIONS must not include the current revision, or a revision that has an alias. If model
    replicas still serve a revision, its deletion is postponed, with a warning.

    So the token must be allowed to read model-service:{all}:replica:NAME:.
    """
    if bool(revisions) == whole:
        raise BadRequest("name the revisions to delete, or write --all for the whole model")
    with _registry(url, timeout) as registry:
        if whole:
            registry.delete_model(name)
        for revision in revisions:
            registry.delete(name, revision)


@models.command(short_help="Return to the revision that was current before.")
@cluster_options
@click.argument("name")
@wait_options
def rollback(url: str, timeout: float, name: str, wait: bool, wait_timeout: float) -> None:
    """Return to the revision that was current before, and print its number.

    Revisions that the model's serving replicas have refused to serve are skipped.
    """
    with promoting(url, timeout, name) as registry:
        number = registry.rollback(name).number
        click.echo(number)
    if wait:
        wait_for_replicas(url, timeout, name, number, None, wait_timeout)


@models.command()
@cluster_options
@click.argument("name")
@click.argument("alias", required=False)
def current(url: str, timeout: float, name: str, alias: str | None) -> None:
    """Print the number of the current revision of the model NAME.

    With ALIAS, print the number of the revision that has this alias instead.
    """
    from kvstore.models import NoSuchRevision

    with _registry(url, timeout) as registry:
        revision = registry.current(name, alias)
    if revision is None:
        raise NoSuchRevision(f"no revision of {name} is {alias or 'current'}: promote one")
    click.echo(revision.number)


@models.command(name="list")
@cluster_options
@output_option
@click.argument("name", required=False)
def list_(url: str, timeout: float, output: str, name: str | None) -> None:
    """List all models. With NAME, list the revisions of that model, oldest first.

    If a model has serving replicas, the list also shows which revisions they serve, and why a
    rollout is stuck.
    """
    from kvstore.models import Registry

    with connect(url, timeout) as db:
        registry = Registry(db)
        if name is not None:
            _print_revisions(output, registry, name, served(db, name))
            return
        rows: list[tuple[object, ...]] = []
        services = {model: served(db, model) for model in registry.names()}
        for model, service in services.items():
            now = registry.current(model)
            number = now.number if now else None
            numbers = sorted(service.replicas) if service else []
            serves = numbers if output == "json" else ",".join(map(str, numbers))
            reason = _reason(output, service, number or 0) if service else ""
            rows.append((model, number, len(registry.revisions(model)), serves, reason))
    columns = ("model", "current", "revisions", "served", "reason")
    count = len(columns) if any(services.values()) else columns.index("served")
    print_rows(output, columns[:count], [row[:count] for row in rows])


@models.command(short_help="Print the current revision whenever it changes.")
@cluster_options
@output_option
@click.argument("name")
@click.argument("alias", required=False)
def watch(url: str, timeout: float, output: str, name: str, alias: str | None) -> None:
    """Print the current revision of the model NAME whenever it changes.

    The revision that is current at the start is printed first. With ALIAS, follow the revision that
    has this alias instead. Press Ctrl-C to stop.
    """
    with _registry(url, timeout) as registry:
        for revision in registry.watch(name, alias):
            if output == "json":
                print_json(revision)
            else:
                click.echo(revision.number)


@models.command(
    cls=Command,
    examples=["kvstore models download digits --to ./digits"],
    short_help="Copy a revision to this machine.",
)
@cluster_options
@click.argument("name")
@click.argument("revision", type=_NumberOrAlias(), required=False)
@click.option(
    "--to",
    type=_UserPath(file_okay=False, path_type=Path),
    help="Destination folder.  [default: a shared cache]",
)
@click.option("--file", metavar="PATH", help="Copy only this file, and print where it is.")
@click.option(
    "--offline",
    is_flag=True,
    help="Find a complete copy in the cache, without contacting the store.",
)
def download(
    url: str,
    timeout: float,
    name: str,
    revision: int | str | None,
    to: Path | None,
    file: str | None,
    offline: bool,
) -> None:
    """Copy a model revision to this machine, by default the current one, and print the folder.

    With --to, the given folder switches to the new revision atomically; on macOS and Windows, it is
    briefly missing. Files are replaced one by one if the folder is a mount point or the working
    directory, has a read-only parent, or also has files of your own. Your files are kept, because
    .FOLDER.ringkv next to the folder records which ones were downloaded.

    To resume an interrupted download, run the command again. For refused file names and how long
    cached copies stay, see Registry.download in docs/reference/api/models.md.
    """
    with _registry(url, timeout) as registry:
        with _progress(name) as progress:
            copy = registry.download(
                name, revision, to=to, file=file, progress=progress, offline=offline
            )
        click.echo(copy)


@models.command(short_help="Remove unused model files.")
@cluster_options
@click.option(
    "--limit",
    type=Size(),
    help="Also remove the least recently used copies until the cache fits this size. Copies in "
    "use are kept.",
)
def clean(url: str, timeout: float, limit: int | None) -> None:
    """Remove unused model files, and print the folders that were removed.

    From this machine's cache, the command removes the copies of deleted revisions. From the store,
    it removes the files that were left behind by a publish that did not finish.
    """
    with _registry(url, timeout) as registry:
        for folder in registry.clean(limit):
            click.echo(folder)


def _reason(output: str, service: Served, number: int) -> str:
    """Return the reason why revision ``number`` is not served, or an empty string.

    The reason may quote an inference engine's log, which can contain terminal escape sequences. So
    control characters are escaped, unless the format ``output`` is "json".
    """
    reason = service.reasons.get(number, "")
    return reason if output == "json" else shown(reason)


def _print_revisions(output: str, registry: Registry, name: str, service: Served | None) -> None:
    now = registry.current(name)
    aliases = registry.aliases(name)
    rows: list[tuple[object, ...]] = []
    for revision in registry.revisions(name):
        number = revision.number
        created = revision.created.isoformat(timespec="seconds")
        is_current = now is not None and number == now.number
        own = sorted(alias for alias in aliases if aliases[alias] == number)
        if output == "json":
            # JSON cannot represent NaN and infinity as numbers.
            metrics = {k: v if math.isfinite(v) else str(v) for k, v in revision.metrics.items()}
            rows.append((number, created, revision.size, metrics, revision.tags, is_current, own))
        else:
            values = ",".join(f"{name}={value:.4g}" for name, value in revision.metrics.items())
            size = human_bytes(revision.size)
            tags = ",".join(revision.tags)
            current = "yes" if is_current else ""
            names = shown(",".join(own))
            rows.append((number, created, size, shown(values), shown(tags), current, names))
        if service:
            rows[-1] += (service.replicas[number], _reason(output, service, number))
    print_rows(output, (*_COLUMNS, "replicas", "reason") if service else _COLUMNS, rows)
