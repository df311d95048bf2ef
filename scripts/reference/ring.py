"""The drawing of the ring and the table of joins in `placement.md`, from the placement code."""

from collections import Counter
from collections.abc import Iterator, Sequence
from math import cos, sin, tau
from typing import Final

from kvstore.cluster.placement.assign import VIRTUAL_NODES_PER_SLOT, place
from kvstore.cluster.placement.ring import Ring, Seat
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.topology.document import Node
from scripts.reference.markdown import table

type Owners = Sequence[Sequence[Seat]]

COPIES: Final = 3

TABLE_SLOTS: Final = 256
TABLE_NODES: Final = (4, 6, 9, 12, 18, 24)
"""The sizes after the joins that the table shows."""

DRAWN_SLOTS: Final = 8
DRAWN_KEY: Final = "user:42"
COLOURS: Final = {1: "#0072b2", 2: "#c85200", 3: "#007f5f", 4: "#a8508a"}
"""The colour of each node of the drawing, by its seat."""

CENTRE: Final = 190
RADIUS: Final = 140


def _nodes(count: int) -> list[Node]:
    return [
        Node(id=seat, name=f"n{seat}", address=f"n{seat}:7401", http_address="", seat=seat)
        for seat in range(1, count + 1)
    ]


def joins() -> str:
    """Return the table of what each join moves, as a cluster grows one node at a time."""
    rows = []
    before = place([], _nodes(COPIES), TABLE_SLOTS, COPIES)
    for count in range(COPIES + 1, max(TABLE_NODES) + 1):
        after = place(before, _nodes(count), TABLE_SLOTS, COPIES)
        if count in TABLE_NODES:
            loads = Counter(seat for owners in after for seat in owners).values()
            fullest = max(loads) * count / sum(loads)
            shares = _moved(before, after), 1 / count, _moved_by_modulo(count), fullest
            rows.append([f"{count - 1} → {count}", *(f"{100 * each:.1f}%" for each in shares)])
        before = after
    return table(["nodes", "moved", "minimum", "`hash % nodes`", "fullest node / average"], rows)


def _moved(before: Owners, after: Owners) -> float:
    """Return the share of all copies that are on another node afterwards."""
    new = sum(len({*now} - {*old}) for old, now in zip(before, after, strict=True))
    return new / (COPIES * len(after))


def _moved_by_modulo(count: int) -> float:
    """Return `_moved` for the join of node ``count``, with copies from ``hash % nodes`` on."""
    hashes = range(count * (count - 1))  # each pair of remainders once
    before, after = (
        [[(hashed + copy) % nodes for copy in range(COPIES)] for hashed in hashes]
        for nodes in (count - 1, count)
    )
    return _moved(before, after)


def drawing() -> str:
    """Return an SVG image of a small cluster's ring, with the way from a key to its nodes."""
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="700" height="{2 * CENTRE}" '
        f'viewBox="0 0 700 {2 * CENTRE}" font-family="sans-serif" font-size="14">'
    )
    return "\n".join([head, *_shapes(), "</svg>\n"])


def _shapes() -> Iterator[str]:
    each = VIRTUAL_NODES_PER_SLOT * DRAWN_SLOTS // len(COLOURS)
    ring = Ring(dict.fromkeys(COLOURS, each), DRAWN_SLOTS)
    slot = slot_of(DRAWN_KEY.encode(), DRAWN_SLOTS)
    owners = [*ring.walk(slot)][:COPIES]
    placed = place([], _nodes(len(COLOURS)), DRAWN_SLOTS, COPIES)[slot]
    assert {*owners} == {*placed}, "choose a key whose slot skips no full node"

    start = slot / DRAWN_SLOTS
    length = min((turn - start) % 1 for turn, seat in ring.points() if seat == owners[-1])
    yield '<rect width="100%" height="100%" fill="white"/>'
    yield _arc(start, length)
    yield f'<circle cx="{CENTRE}" cy="{CENTRE}" r="{RADIUS}" fill="none" stroke="#555"/>'
    for number in range(DRAWN_SLOTS):
        yield _tick(number / DRAWN_SLOTS, RADIUS - 14, "#555")
        yield _label(number / DRAWN_SLOTS, RADIUS - 38, f"slot {number}", "#222")
    label_turn = -1.0
    for turn, seat in ring.points():
        label_turn = max(turn, label_turn + 0.02)  # labels of close points must not overlap
        yield _tick(turn, RADIUS + 14, COLOURS[seat])
        yield _label(label_turn, RADIUS + 27, f"n{seat}", COLOURS[seat])

    names = [f'<tspan fill="{COLOURS[seat]}">n{seat}</tspan>' for seat in owners]
    lines = {
        120: f"Each of {len(COLOURS)} nodes has {each} virtual nodes.",
        170: f"The key {DRAWN_KEY} hashes to slot {slot}.",
        220: f"Clockwise, the next {COPIES} different nodes",
        240: f"store its copies: {', '.join(names)}.",
    }
    for y, line in lines.items():
        yield f'<text x="400" y="{y}" fill="#222">{line}</text>'


def _position(turn: float, radius: int) -> tuple[float, float]:
    """Return the point at this fraction of a clockwise turn from the top."""
    return round(CENTRE + radius * sin(turn * tau), 1), round(CENTRE - radius * cos(turn * tau), 1)


def _arc(start: float, length: float) -> str:
    x, y = _position(start, RADIUS)
    end_x, end_y = _position(start + length, RADIUS)
    path = f"M {x} {y} A {RADIUS} {RADIUS} 0 {int(length > 0.5)} 1 {end_x} {end_y}"
    return f'<path d="{path}" fill="none" stroke="#ffd966" stroke-width="14"/>'


def _tick(turn: float, radius: int, colour: str) -> str:
    x, y = _position(turn, RADIUS)
    end_x, end_y = _position(turn, radius)
    return f'<path d="M {x} {y} L {end_x} {end_y}" stroke="{colour}" stroke-width="3"/>'


def _label(turn: float, radius: int, text: str, colour: str) -> str:
    x, y = _position(turn, radius)
    return f'<text x="{x}" y="{y}" dy="5" text-anchor="middle" fill="{colour}">{text}</text>'
