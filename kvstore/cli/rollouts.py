"""Helpers for the `kvstore models` commands that inspect or wait for a model's replicas."""

from collections import Counter
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from kvstore.cli.output import Duration, connect
from kvstore.errors import AuthError, KVError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from kvstore import Client
    from kvstore.models import Registry


def wait_options(command: Any) -> Any:
    """Add the options ``--wait`` and ``--wait-timeout``."""
    command = click.option(
        "--wait-timeout",
        type=Duration(),
        default="1h",
        show_default=True,
        help="With --wait, fail after this time.",
    )(command)
    return click.option(
        "--wait",
        is_flag=True,
        help="Wait until all replicas serve the revision, or fail with the reason they report.",
    )(command)


def wait_for_replicas(
    url: str, timeout: float, name: str, number: int, alias: str | None, wait_s: float
) -> None:
    """Wait until all replicas (inference servers) serve revision `number` of the model `name`.

    Then print how many replicas there are. `alias` selects the replicas that follow this alias;
    None selects those that follow the current revision. `wait_s` limits the wait, in seconds.
    """
    from kvstore.serving.rollout import wait_until_served

    with connect(url, timeout) as db:
        count = wait_until_served(db, name, number, alias or "", wait_s)
    replicas = "1 replica serves" if count == 1 else f"{count} replicas serve"
    click.echo(f"{replicas} revision {number} of {name}", err=True)


@contextmanager
def promoting(url: str, timeout: float, name: str) -> Iterator[Registry]:
    """Provide a model registry for a ``with`` block that promotes or rolls back model ``name``.

    Afterwards, print a note if the share of traffic for the model's canary revision fell to 0.
    """
    from kvstore.models import Registry
    from kvstore.models.aio.trials import CANARY

    with connect(url, timeout) as db:
        registry = Registry(db)
        had_share = CANARY in registry.aliases(name) and _share_of_canary(db, name)
        yield registry
        # A canary that becomes the current revision keeps its alias. When another revision becomes
        # current, the registry resets the canary's share, so that the old one gets no more traffic.
        if had_share and _share_of_canary(db, name) == 0:
            click.echo(
                f"the canary of {name} is no longer the current revision: its share is now 0",
                err=True,
            )


def _share_of_canary(db: Client, name: str) -> object:
    """Return the fraction of a model's traffic that is routed to its canary revision.

    Return 0 if no fraction is set, and None if reading it from the store fails.
    """
    from kvstore.models.aio.trials import canary_key

    with suppress(KVError):
        return db.get(canary_key(name)) or 0
    return None


def is_unknown_model(db: Client, name: str) -> bool:
    """Return whether the model ``name`` does not exist, so that the user can be warned of a typo.

    A model exists if it has a revision in the registry, or an inference replica (a model server).
    An invalid name gives True. If the lookup fails, for example for lack of permission, return
    False.
    """
    from kvstore.models import Registry
    from kvstore.models.index import is_name
    from kvstore.serving.rollout import replicas_of

    if not is_name(name):
        return True
    with suppress(KVError):  # the caller's token may not read the model
        return not Registry(db).revisions(name) and not replicas_of(db, name)
    return False


class Served(NamedTuple):
    """A summary of the replicas (inference servers) of a model.

    Attributes:
        replicas: By revision number, how many replicas serve that revision.
        reasons: By revision number, why replicas do not serve that revision yet, or have refused
            it.
    """

    replicas: Counter[int]
    reasons: dict[int, str]


def served(db: Client, name: str) -> Served | None:
    """Count the replicas (inference servers) that serve each revision of a model.

    The result also says why replicas have refused a revision, or do not serve it yet. Return None
    if there is nothing to report: no replica is visible to the caller's token, and no revision was
    refused.
    """
    from kvstore.models import Registry
    from kvstore.serving.rollout import replicas_of

    records = {}
    with suppress(AuthError):
        records = replicas_of(db, name)
    reasons = {number: f"refused: {why}" for number, why in Registry(db).refusals(name).items()}
    for replica, record in sorted(records.items(), key=lambda each: not each[1].has_failed):
        if record.wanted and record.reason:
            reasons.setdefault(record.wanted, f"{record.reason}, on {replica}")
    replicas = Counter(record.revision for record in records.values() if record.revision > 0)
    return Served(replicas, reasons) if records or reasons else None
