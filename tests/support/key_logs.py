"""Reach the limits of key logs with few writes (rule 20)."""

from kvstore.cluster.replication import key_log, retention


def lower_limits(monkeypatch, *, short_entries, step):
    """Let a log become long after ``short_entries``, and let its primary cut it down to that."""
    monkeypatch.setattr(key_log, "KEY_LOG_ENTRIES_MAX", short_entries)
    monkeypatch.setattr(key_log, "KEY_LOG_EVICTION_STEP", step)
    monkeypatch.setattr(retention, "CLUSTER_ENTRIES_MIN", 0)


def are_trimmed(node):
    """Whether the node has long logs, and each has lost its first entries; see `no_log_budget`."""
    begins = [slot.long_begin for slot in node.table.slots if slot and slot.long_begin]
    return bool(begins) and min(begins) > 1
