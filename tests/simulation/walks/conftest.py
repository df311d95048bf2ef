"""Settings for the walks that do not choose their own sizes."""

import pytest

from kvstore.cluster.replication import retention
from tests.support.key_logs import lower_limits


@pytest.fixture(autouse=True)
def _small_key_logs(monkeypatch):
    """A key log becomes long after two entries, and writes trim it once it has four."""
    lower_limits(monkeypatch, short_entries=2, step=1)
    monkeypatch.setattr(retention, "SLOT_ENTRIES_MAX", 4)
