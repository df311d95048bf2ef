"""Rule 5: on slow disks, a batch across slots commits although its client knows old positions."""

import pytest

from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.replication import key_log, retention
from tests.simulation.runtime.calm_cluster import CalmCluster

SLOTS = 4


@pytest.mark.long
def test_r5_a_new_client_commits_after_the_logs_were_trimmed(monkeypatch):
    monkeypatch.setattr(key_log, "KEY_LOG_ENTRIES_MAX", 16)
    monkeypatch.setattr(key_log, "KEY_LOG_EVICTION_STEP", 4)
    monkeypatch.setattr(retention.Retention, "may_be_long", lambda *_: False)
    cluster = CalmCluster(SLOTS)
    keys = {slot_of(key.encode(), SLOTS): key for key in map(str, range(50))}
    for value in range(25):
        cluster.call(cluster.caller.client.batch(dict.fromkeys(keys.values(), value)))
    for machine in cluster.machines:
        machine.disk.lasting_sync_s = 2.0
    cluster.call(cluster.caller.client.put("measured", 1))
    for home in range(SLOTS - 1):
        cluster.caller = cluster.another_caller(2 + home)
        db = cluster.caller.client
        cluster.call(db.batch({keys[slot]: home for slot in range(home, SLOTS)}))
        assert cluster.call(db.get(keys[home])) == home
