"""`kvstore backup --every` as a process: its retention, its limit on starts, and a lost lock."""

import re
import signal
from contextlib import closing, contextmanager

import pytest

import kvstore
from kvstore.backup.folders.opening import open_folder
from tests.support.cluster_processes import command_here, running_cluster
from tests.support.points import running_command, taking_rounds, wait_until_saved
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long


@pytest.fixture
def place(tmp_path):
    return tmp_path / "points"


@pytest.fixture
def log(tmp_path):
    return tmp_path / "log"


@pytest.fixture
def running_backup(node_url, log):
    @contextmanager
    def running(place, *options):
        command = ["backup", "--every", "0.1s", place, *options]
        with log.open("wb") as file, running_command(node_url, *command, log=file) as process:
            yield process

    return running


def wait_for_line(log, text, times=1):
    wait_for(lambda: log.read_text().count(text) >= times, f"the log has {text!r}")


def start_repeatedly(url, place, times):
    for _ in range(times):
        with taking_rounds(url, place) as rounds:
            rounds.take()


def test_the_log_has_the_period_and_what_was_deleted(node_url, place, log, running_backup):
    start_repeatedly(node_url, place, 3)
    with running_backup(place, "--keep-for", "0.001s"):
        wait_for_line(log, "deleted everything before point 2 ")
    first, deleted, *_ = log.read_text().splitlines()
    assert re.fullmatch(r"kvstore: [\d-]+T[\d:]+Z keeping .* at least 0.001 seconds", first)
    assert "Points: 1, full copies: 1" in deleted


def test_the_log_has_the_time_of_a_fatal_error(node_url, place, log, running_backup):
    assert command_here("backup", str(place), url=node_url).returncode == 0
    with running_backup(place, "--keep-for", "1.1h") as backup:
        assert backup.wait(WAIT_S) == 2
    period, end, error = log.read_text().splitlines()
    assert period.endswith("at least 1 hour 6 minutes")
    assert re.fullmatch(r"kvstore: [\d-]+T[\d:]+Z stopped by an error", end)
    assert error.startswith(f"kvstore: {place} has other backups")


def test_now_skips_the_wait_after_many_starts(node_url, place, log, running_backup, monkeypatch):
    monkeypatch.setattr("kvstore.backup.continuous.schedule.CHAIN_WAIT_S_MIN", 0)
    start_repeatedly(node_url, place, 8)
    with running_backup(place):
        wait_for_line(log, "start the command once with --now")
    with running_backup(place, "--now"):
        wait_for_line(log, "can be restored")


def test_a_lost_lock_is_taken_again_only_if_it_is_free(node_db, place, log, running_backup):
    with running_backup(place) as backup:
        wait_for_line(log, "can be restored")
        (place / "lock").unlink()
        wait_for_line(log, "can be restored", times=2)
        wait_until_saved(node_db, place, backup)

        backup.send_signal(signal.SIGSTOP)
        (place / "lock").unlink()
        with closing(open_folder(str(place))) as other, other.locked():
            backup.send_signal(signal.SIGCONT)
            assert backup.wait(WAIT_S) == 2
    assert "has lost its lock" in log.read_text().splitlines()[-1]


@pytest.mark.longest
@pytest.mark.timeout(400)
def test_an_outage_of_a_folder_in_a_cluster_outlasts_the_lease(
    node_db, tmp_path, log, running_backup
):
    with running_cluster(tmp_path / "other", 1, ["--slot-count", "16"]) as other:
        (node,) = other.nodes
        place = f"{other.url}/points"
        with running_backup(place) as backup:
            wait_for_line(log, "can be restored")
            node.process.send_signal(signal.SIGSTOP)
            wait_for(lambda: re.search("(?s)was lost.*try again", log.read_text()), "it retries")
            node.process.send_signal(signal.SIGCONT)
            wait_until_saved(node_db, place, backup)

            node.process.send_signal(signal.SIGSTOP)
            wait_for_line(log, "starting over", times=2)
            backup.terminate()
            assert backup.wait(WAIT_S) == 0
            node.process.send_signal(signal.SIGCONT)
        with kvstore.open(place, read_only=True, timeout=WAIT_S) as saved:
            assert saved.get("saved") == node_db.get("saved")
