"""The lines of docs/use/libraries.md run as they are pasted."""

from __future__ import annotations

import pytest

from tests.support.doc_blocks import BLOCK, run
from tests.support.paths import ROOT

pytestmark = [pytest.mark.libraries, pytest.mark.filterwarnings("default")]


def test_every_block_runs(cluster, db):
    blocks = list(BLOCK.finditer((ROOT / "docs/use/libraries.md").read_text()))
    assert len(blocks) > 7
    run(blocks, cluster, {"__name__": "__main__"})
