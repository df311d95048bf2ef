"""The routines of `make check PARTS=routines`, on a small cluster."""

from pathlib import Path

import pytest

from kvstore.errors import BadRequest, Unavailable
from tests.bench.faults.load import FailedCall
from tests.bench.faults.routines import Period, run, unannounced
from tests.support import network_namespaces

SLOTS = 64
PERIODS = [Period("restart", 10, 20, is_outage=False), Period("all off", 30, 40, is_outage=True)]


@pytest.mark.parametrize(
    ("call", "lines"),
    [
        (FailedCall(29, 34, Unavailable("no node")), []),
        (FailedCall(39, 44, Unavailable("no node")), []),
        (FailedCall(1, 2, Unavailable("x")), ["before the first routine: Unavailable: x"]),
        (FailedCall(11, 16, Unavailable("x")), ["restart: Unavailable: x"]),
        (FailedCall(21, 22, Unavailable("x")), ["restart: Unavailable: x"]),
        (FailedCall(41, 46, Unavailable("x")), ["all off: Unavailable: x"]),
        (FailedCall(31, 32, BadRequest("x")), ["all off: BadRequest: x"]),
        (FailedCall(31, 32, IndexError("x")), ["all off: IndexError: x"]),
    ],
)
def test_calls_may_fail_only_for_lack_of_nodes_while_all_are_off(call, lines) -> None:
    assert unannounced([call], PERIODS) == lines


@pytest.mark.long
@pytest.mark.longest
@pytest.mark.timeout(900)
def test_no_routine_loses_a_write_or_fails_a_call(tmp_path: Path) -> None:
    if not network_namespaces.available():
        pytest.skip("this needs root and iproute2")
    found = run(tmp_path, SLOTS, print, short=True)
    assert (found.lost, found.unannounced) == ([], [])
    assert [row.said.partition(" is ")[0] for row in found.rows if row.said] == [
        "The disk of n3",
        "n1 and n3 cannot reach each other",
        "n1",
        "The clock of n2",
    ]
