"""Settings for the tests of the core."""

import pytest

from tests.support.key_logs import lower_limits


@pytest.fixture(autouse=True)
def _small_key_logs(monkeypatch):
    """A key log becomes long after four entries, and `Cluster.trim_log` cuts it to about that."""
    lower_limits(monkeypatch, short_entries=4, step=2)
