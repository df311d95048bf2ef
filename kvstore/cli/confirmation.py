"""The question that a command asks before it destroys data. It always names the cluster."""

import sys
from collections.abc import Sequence

import click

from kvstore.client import Client
from kvstore.common.shared_directory import LocalAddress
from kvstore.errors import BadRequest


def confirm(question: str, target: str, *, refusal: str) -> bool:
    """Ask whether to change `target`, which comes from `target_of` or `cluster_at`.

    Raises:
        BadRequest: stdin is not a terminal. The message begins with `refusal`.
    """
    if not sys.stdin.isatty():
        raise BadRequest(f"{refusal}. The target is {target}")
    return click.confirm(f"The target is {target}.\n{question}", err=True)


def target_of(client: Client) -> str:
    """Name the cluster or the local store that a client has already reached."""
    table = client._core.table
    if isinstance(table.seeds[0], LocalAddress):
        return f"the store at {table.seeds[0]}"
    return cluster_at(table.cluster_name, table.seeds)


def cluster_at(name: str, seeds: Sequence[str]) -> str:
    """Name a cluster by the addresses in its URL. The whole URL may contain a token."""
    return f"the cluster {name!r} at {','.join(seeds)}"
