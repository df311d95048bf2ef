"""Prepares a training state for `torch.distributed.checkpoint`, so that none of it is lost.

PyTorch assumes that a leaf which is not sharded is equal on all ranks, and stores the copy of any
one rank. That is wrong for random generators, batch statistics, and the optimizer of a
`FullyShardedDataParallel` model. So the ranks compare digests, and each rank also stores the leaves
that differ in an extra entry, its `own_entry`.
"""

from __future__ import annotations

import hashlib
import io
from typing import TYPE_CHECKING, Any

import torch
from torch.distributed.checkpoint.staging import BlockingAsyncStager
from torch.distributed.checkpoint.stateful import Stateful

from kvstore.torch.outlines import (
    VALUE,
    Outline,
    Path,
    built,
    is_container,
    name_of,
    nodes_of,
    outline_of,
)
from kvstore.torch.ranks import on_all_ranks, own_rank, rank_count

if TYPE_CHECKING:
    import torch.distributed as dist


def own_entry(rank: int) -> str:
    """Return the name of the entry with a rank's copies of the leaves that differ between ranks."""
    return f"ringkv-rank-{rank}"


def state_dicts(state: dict[str, Any]) -> dict[str, Any]:
    """Replace the entries that are models, optimizers and the like with their state dicts."""
    return {k: v.state_dict() if isinstance(v, Stateful) else v for k, v in state.items()}


def copied(state: dict[str, Any]) -> dict[str, Any]:
    """Copy a state into this machine's memory, so that training can go on changing the original."""
    nodes = nodes_of(state)
    tensors = {path: node for path, node in nodes.items() if isinstance(node, torch.Tensor)}
    leaves = dict(
        zip(tensors, BlockingAsyncStager().stage({"": [*tensors.values()]})[""], strict=True)
    )
    for path, node in nodes.items():
        if path not in tensors and not is_container(node):  # the stager would change its type
            file = io.BytesIO()
            torch.save(node, file)
            leaves[path] = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
    return built(outline_of(nodes), leaves)


def prepared(
    state: dict[str, Any], group: dist.ProcessGroup | None
) -> tuple[dict[str, Any], list[Outline]]:
    """Return the state for this rank to save, and the outlines of all ranks."""
    nodes = nodes_of(state)
    outline = outline_of(nodes)
    if rank_count() == 1:
        return state, [outline]

    def describe() -> tuple[Outline, dict[Path, bytes]]:
        return outline, {p: _digest(nodes[p]) for p, kind in outline.items() if kind == VALUE}

    described = on_all_ranks(describe, group)
    own = {
        name_of(path): nodes[path]
        for path, digest in described[own_rank()][1].items()
        if any(digests.get(path, digest) != digest for _, digests in described)
    }
    # Pickle stores an object that occurs repeatedly only once.
    outlines = [outline if other == outline else other for other, _ in described]
    return {**state, own_entry(own_rank()): own}, outlines


def _digest(leaf: object) -> bytes:
    if isinstance(leaf, torch.Tensor):  # a view would be saved with all of its storage
        leaf = leaf.detach().to("cpu", copy=True)
    file = _Digesting()
    torch.save(leaf, file)
    return file.sha256.digest()


class _Digesting(io.RawIOBase):
    """A file that keeps only the digest of what is written to it."""

    def __init__(self) -> None:
        self.sha256 = hashlib.sha256()

    def write(self, data: Any, /) -> int:
        self.sha256.update(data)
        return len(data)
