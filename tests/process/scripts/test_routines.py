"""The routines of `make routines`, on a small cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from scripts.common import network_namespaces
from scripts.faults.routines import run

if TYPE_CHECKING:
    from pathlib import Path

SLOTS = 64
NO_PAUSE = {"all off and on", "all at new addresses"}
"""While these last, no node runs."""


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.longest
def test_no_routine_loses_a_write_or_fails_a_call(tmp_path: Path) -> None:
    if not network_namespaces.available():
        pytest.skip("this needs root and iproute2")
    rows, lost = run(tmp_path, SLOTS, print, short=True)
    assert lost == []
    assert {row.what for row in rows if row.load.errors} <= NO_PAUSE
    assert [row.said.partition(" is ")[0] for row in rows if row.said] == [
        "The disk of n3",
        "n1 and n3 do not reach each other",
        "n1",
        "The clock of n2",
    ]
