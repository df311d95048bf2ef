"""Recognise an old copy of a node's data directory, such as a restored snapshot of its machine.

A node that runs on an old copy has forgotten writes that it acknowledged and ballots that it
promised. If it took part in a quorum, those writes could be lost. It cannot notice this by itself,
but other nodes can tell it:

- Each start of a node has a number and a random nonce. While the node runs, it also counts *marks*:
  one at the first write after a pause, then one a second while it writes, and one every ten seconds
  while it does not. It keeps the list of its starts on disk.
- Once a mark is durable, the node tells it to the other nodes. They store the newest mark.
- When the node connects to another node, that node answers with the newest start and mark that it
  remembers. If the connecting node's own list does not contain this start, with at least as many
  marks, its disk is an old copy.

A node recognises a copy if it was connected to the original after the first mark that the copy
lacks. A node that went down before that mark knows nothing newer than the copy, and nobody could
tell it. That is why marks go on without writes: the copy may lack only writes that came later.
"""

import msgspec

STARTS_MAX = 100
"""Maximum number of starts in a node's list. If another node remembers a start that is older than
the list, that is no sign of an old copy."""

RESTORED_STARTS = 1_000_000
"""Amount by which the start number jumps when data was restored on purpose, so that no other node
remembers a later start."""


class Start(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An entry in a node's history of process starts, used to detect a rolled-back disk.

    ``number`` counts the starts, and ``nonce`` is a random id of this start. ``marks`` is a counter
    that the node increases periodically while the process runs. It reveals a rollback to an earlier
    moment of the same run.
    """

    number: int
    nonce: int
    marks: int = 0


GIVEN_UP = Start(1 << 62, 0)
"""The start that is recorded for a node whose loss an operator has accepted (rule 19). It is later
than every real start, so the node's disk counts as an old copy for ever."""


def next_starts(
    starts: tuple[Start, ...], nonce: int, *, restored: bool = False
) -> tuple[Start, ...]:
    """Return a node's history of process starts, with the current start appended.

    Peers compare this history with what they remember, to detect a data directory that was rolled
    back, for example to a disk snapshot.

    Args:
        starts: The history that is stored on disk; empty on a new disk.
        nonce: A random number that identifies the current start.
        restored: Whether an operator has declared a rolled-back directory valid. The history then
            begins anew with a much higher start number, so that peers accept it.

    The example records the first two starts on a new disk:

    >>> first = next_starts((), nonce=77)
    >>> next_starts(first, nonce=88)
    (Start(number=1, nonce=77, marks=0), Start(number=2, nonce=88, marks=0))
    """
    number = starts[-1].number + 1 if starts else 1
    if restored:
        return (Start(number + RESTORED_STARTS, nonce),)
    return (*starts[1 - STARTS_MAX :], Start(number, nonce))


def is_old_copy(starts: tuple[Start, ...], remembered: Start) -> bool:
    """Return whether this node's data directory was rolled back, for example to a snapshot.

    A node records each start of its process on disk, as ``Start(number, nonce, marks=0)``. The
    nonce is a random id. ``marks`` is a counter that the node increases periodically while it runs.
    ``starts`` is this history, and ``remembered`` is the latest entry that a peer has heard of.

    The directory was rolled back if the history lacks the remembered start, or has fewer marks for
    it. But the history has a limited length, so a start from before its first entry gives False.

    In the example, the peer's entry matches in the first two calls. In the last two, it has more
    marks or a different nonce.

    >>> starts = (Start(4, 77, 9), Start(5, 88))
    >>> is_old_copy(starts, Start(4, 77, 9)), is_old_copy(starts, Start(5, 88))
    (False, False)
    >>> is_old_copy(starts, Start(4, 77, 10)), is_old_copy(starts, Start(5, 99))
    (True, True)
    """
    if not starts or remembered.number > starts[-1].number:
        return True
    index = remembered.number - starts[0].number
    if index < 0:
        return False
    own = starts[index]
    return own.nonce != remembered.nonce or own.marks < remembered.marks
