"""Rule 5: on slow disks, a batch across slots commits although its client knows old positions."""

import pytest

from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.replication import retention
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.support.key_logs import lower_limits

SLOTS = 4


@pytest.mark.long
def test_r5_a_new_client_commits_after_the_logs_were_trimmed(monkeypatch):
    lower_limits(monkeypatch, short_entries=16, step=4)
    monkeypatch.setattr(retention, "SLOT_ENTRIES_MAX", 16)
    cluster = CalmCluster(SLOTS)
    keys = {slot_of(key.encode(), SLOTS): key for key in map(str, range(50))}
    for value in range(40):
        cluster.call(cluster.caller.client.batch(dict.fromkeys(keys.values(), value)))
        cluster.pass_time(0.05)
    for machine in cluster.machines:
        machine.disk.lasting_sync_s = 2.0
    cluster.call(cluster.caller.client.put("measured", 1))
    for home in range(SLOTS - 1):
        cluster.caller = cluster.another_caller(2 + home)
        db = cluster.caller.client
        cluster.call(db.batch({keys[slot]: home for slot in range(home, SLOTS)}))
        assert cluster.call(db.get(keys[home])) == home
