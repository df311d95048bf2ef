"""The positions at which a scan has read its slots, and their stamps (rules 33 and 47)."""

from functools import cached_property

from kvstore.client.scanning.ordered import Answer
from kvstore.client.transactions.reading import split_positions


class ScanPositions:
    """The first read of each slot. Most scans need only stamps, so positions are unpacked late."""

    def __init__(self, answers: list[Answer]) -> None:
        self._answers = [answer for answer in answers if answer.is_first]  # R33
        self.stamps = {each.slots[0]: each.stamp for each in self._answers if each.stamp}
        """The stamps, each under its first slot."""

    @cached_property
    def by_slot(self) -> dict[int, bytes]:
        """The position of each slot."""
        return _unpacked(self._answers)

    @property
    def with_stamps(self) -> dict[int, bytes]:
        """The stamps, and the positions of the slots that have none."""
        if not self.stamps:
            return self.by_slot
        return self.stamps | _unpacked([answer for answer in self._answers if not answer.stamp])

    def stamp_slots(self) -> dict[int, int]:
        """Return, for each slot that has a stamp, the slot under which that stamp is."""
        return {slot: each.slots[0] for each in self._answers if each.stamp for slot in each.slots}

    def without_stamps(self, positions: dict[int, bytes]) -> dict[int, bytes]:
        """Replace this scan's stamps among `positions`. Validations may have advanced the rest."""
        own = [each for each in self._answers if positions.get(each.slots[0]) == each.stamp]
        return positions | _unpacked(own)


def _unpacked(answers: list[Answer]) -> dict[int, bytes]:
    positions: dict[int, bytes] = {}
    for answer in answers:
        positions.update(zip(answer.slots, split_positions(answer.positions), strict=True))
    return positions
