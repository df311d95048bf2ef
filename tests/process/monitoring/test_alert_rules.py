"""The alert rules for Prometheus, evaluated by `promtool` with the metrics of each fault.

Real nodes are in `test_alerts_of_real_nodes`. Here time is virtual, so it costs nothing that
some rules wait for half an hour. It begins at 0, the first day of 1970.
"""

import json
import re
import shutil
import subprocess

import pytest

from tests.support.paths import ROOT

RULES = ROOT / "deploy/prometheus/ringkv-rules.yml"

POINT_TIME = "kvstore_backup_point_timestamp_seconds"
POINT_INTERVAL = "kvstore_backup_point_interval_seconds"

HEALTHY = {
    "up": "1",
    "kvstore_ready": "1",
    "kvstore_cluster_slots_stopped": "0",
    'kvstore_requests_total{outcome="ok"}': "0+600x70",
    'kvstore_requests_total{outcome="error"}': "7",
    "kvstore_slots_short": "0",
    "kvstore_disk_free_bytes": "50000000000",
    "kvstore_damaged_copies": "0",
    "kvstore_damage_found_total": "3",
    "kvstore_sync_seconds_total": "0+0.1x70",
    "kvstore_syncs_total": "0+100x70",
    'kvstore_refused_total{reason="overloaded"}': "5",
    "kvstore_loop_stall_longest_seconds": "0.1",
    "kvstore_backup_timestamp_seconds": "0",
    POINT_TIME: "0",
    POINT_INTERVAL: "0",
    "kvstore_problems": "0",
    'kvstore_problems_by_kind{kind="clocks"}': "0",
    'kvstore_problems_by_kind{kind="cut-links"}': "0",
    "kvstore_certificate_expiry_seconds": "30000000",
    "kvstore_authority_expiry_seconds": "8000000",
    "kvstore_tokens_expiring": "0",
}
"""What a node says: a value each minute, in promtool's notation. One number stays."""

GONE = dict.fromkeys(HEALTHY, "_") | {"up": "0"}
CUT_OFF = {"kvstore_ready": "0", "kvstore_cluster_slots_stopped": "4096"}

FAULTS = {  # how many of three nodes say something else, and what
    "RingkvAllNodesDown": (3, GONE),
    "RingkvNotServing": (3, {"kvstore_ready": "0"}),
    "RingkvKeysStopped": (2, {"kvstore_cluster_slots_stopped": "12"}),
    "RingkvRequestsFail": (3, {'kvstore_requests_total{outcome="error"}': "0+120x70"}),
    "RingkvNodeDown": (1, GONE),
    "RingkvNodeNotServing": (1, CUT_OFF),
    "RingkvCopiesMissing": (1, {"kvstore_slots_short": "12"}),
    "RingkvDiskFilling": (1, {"kvstore_disk_free_bytes": "4000000000"}),
    "RingkvDamagedData": (1, {"kvstore_damage_found_total": "0+1x70"}),
    "RingkvSlowDisk": (1, {"kvstore_sync_seconds_total": "0+3x70"}),
    "RingkvOverloaded": (1, {'kvstore_refused_total{reason="overloaded"}': "0+60x70"}),
    "RingkvBusy": (1, {"kvstore_loop_stall_longest_seconds": "0.7"}),
    "RingkvBackupOld": (3, {"kvstore_backup_timestamp_seconds": "-200000"}),
    "RingkvBackupPointOld": (3, {POINT_TIME: "1", POINT_INTERVAL: "10"}),
    "RingkvClockWrong": (1, {'kvstore_problems_by_kind{kind="clocks"}': "1"}),
    "RingkvLinkCut": (1, {'kvstore_problems_by_kind{kind="cut-links"}': "1"}),
    "RingkvKeysBlocked": (1, {'kvstore_problems_by_kind{kind="blocked-keys"}': "1"}),
    "RingkvOtherCluster": (1, {'kvstore_problems_by_kind{kind="other-cluster"}': "1"}),
    "RingkvCertificateExpires": (1, {"kvstore_certificate_expiry_seconds": "2000000"}),
    "RingkvAuthorityExpires": (1, {"kvstore_authority_expiry_seconds": "7000000"}),
    "RingkvTokenExpires": (3, {"kvstore_tokens_expiring": "1"}),
    "RingkvProblem": (1, {"kvstore_problems": "1"}),
}

HARMLESS = {
    "points are on time": (3, {POINT_TIME: "1+60x70", POINT_INTERVAL: "10"}),
    "the next hourly point is not late yet": (3, {POINT_TIME: "1", POINT_INTERVAL: "3600"}),
    "an import takes a quarter of the room": (
        3,
        {"kvstore_disk_free_bytes": "50000000000-200000000x70"},
    ),
    "a load balancer asks a node that is not ready": (
        1,
        {'kvstore_requests_total{operation="ready",outcome="unavailable"}': "0+300x70"},
    ),
    "one node has errors while the others serve": (
        1,
        {'kvstore_requests_total{outcome="error"}': "0+61x70"},
    ),
}


@pytest.mark.long
def test_a_node_that_is_gone_raises_its_alert_and_no_other(tmp_path):
    assert_pass([case(1, GONE, "RingkvNodeDown")], tmp_path)


@pytest.mark.long
def test_each_alert_comes_for_its_fault_and_no_other(tmp_path):
    tests = [case(0, {}, None)]
    tests += [case(nodes, changed, alert) for alert, (nodes, changed) in FAULTS.items()]
    tests += [case(nodes, changed, None) for nodes, changed in HARMLESS.values()]
    tests += [case(2, {"kvstore_ready": "0"}, "RingkvNodeNotServing")]  # both ends of a cut link
    assert_pass(tests, tmp_path)


@pytest.mark.long
def test_a_cluster_without_targets_raises_an_alert(tmp_path):
    lost = case(3, GONE | {"up": "1x10 stale"}, "RingkvAllNodesDown")
    never_found = case(0, {}, "RingkvAllNodesDown") | {"input_series": []}
    (expected,) = never_found["promql_expr_test"][0]["exp_samples"]
    expected["labels"] = '{alertname="RingkvAllNodesDown"}'
    assert_pass([lost, never_found], tmp_path)


def assert_pass(tests, folder):
    if shutil.which("promtool") is None:
        pytest.skip("needs promtool")
    file = folder / "tests.yml"  # JSON is YAML, too
    file.write_text(json.dumps({"rule_files": [str(RULES)], "tests": tests}))
    done = subprocess.run(
        ["promtool", "test", "rules", file], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def case(nodes, changed, alert):
    """A test that after an hour `alert` fires for the cluster with the fault, and nothing else."""
    series = [
        {"series": labelled(name, job, node), "values": value if "x" in value else f"{value}x70"}
        for job in ("ringkv", "ringkv-other")
        for node in range(3)
        for name, value in (
            HEALTHY | (changed if job == "ringkv-other" and node < nodes else {})
        ).items()
    ]
    labels = f'{{alertname="{alert}", job="ringkv-other"}}'
    return {
        "interval": "1m",
        "input_series": series,
        "promql_expr_test": [
            {
                "expr": 'group by (alertname, job) (ALERTS{alertstate="firing"})',
                "eval_time": "1h",
                "exp_samples": [{"labels": labels, "value": 1}] if alert else [],
            }
        ],
    }


def labelled(name, job, node):
    """Add the labels that Prometheus gives to what it scrapes."""
    metric, _, labels = name.rstrip("}").partition("{")
    return f'{metric}{{{labels}{"," if labels else ""}job="{job}",instance="n{node}"}}'


def test_each_alert_is_explained():
    alerts = re.findall(r"- alert: (\w+)", RULES.read_text())
    assert sorted(alerts) == sorted(FAULTS)
    page = (ROOT / "docs/operate/monitoring.md").read_text()
    assert [alert for alert in alerts if f"- `{alert}`: " not in page] == []
