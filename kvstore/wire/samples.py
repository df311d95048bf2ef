"""The sample of operations that a node sends to `kvstore top`.

It travels as MessagePack in `Report.document`, in answer to a `ReportQuery` with ``sample`` set.
"""

from typing import Final, Literal

import msgspec

SAMPLE_S: Final = 1.0
"""How long a node samples before it answers."""

Kind = Literal["read", "write", "scan"]


class SampledOperation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One operation on one key. An atomic batch counts as one operation for each of its keys.

    Attributes:
        kind: A scan has its prefix in ``key``.
        key: The key.
        size_bytes: The size of the key, and of the data that was read or written.
        is_conflict: Whether the condition on this key failed.
        token: The name of the caller's token or certificate; empty if it showed none.
        address: The caller's address, without the port.
    """

    kind: Kind
    key: bytes
    size_bytes: int
    is_conflict: bool
    token: str
    address: str


class Sample(msgspec.Struct, frozen=True, array_like=True):
    """A uniform random sample. Each of its operations stands for ``rate`` operations a second."""

    operations: list[SampledOperation]
    rate: float
