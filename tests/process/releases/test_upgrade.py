"""Follow `docs/operate/upgrading.md` by hand and back, while programs of both releases work."""

import json
import shlex
import shutil
import subprocess
import sys
import time
from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPConnection
from urllib.parse import urlencode

import pytest

import kvstore
from kvstore.cli.admin import OTHER_RELEASE
from kvstore.cli.local.local_cluster import HOST
from kvstore.errors import BadRequest
from scripts.common.cluster import running
from scripts.common.earlier_release import (
    LAST_RELEASE,
    OLDEST_RELEASE,
    RELEASE_0_4,
    RELEASE_0_6,
    RELEASE_0_7,
    RELEASE_0_8,
    RELEASE_0_9,
    RELEASE_0_10,
    RELEASES,
    running_from,
)
from tests.support.cluster_processes import command_here, kill, leads, make_cluster
from tests.support.pages import Terminal, commands
from tests.support.paths import PROGRAMS
from tests.support.releases import source_of
from tests.support.waiting import WAIT_S, wait_for

UNDER_WAY = "an upgrade is under way"
RELEASE_0_5 = "f03d7477"


def prefix_for(release, directory):
    """Return what lets a Python command run this release; None stands for that of the checkout."""
    return running_from(source_of(release, directory / release)) if release else []


def cluster_with(prefix, directory, slot_count=16):
    cluster = make_cluster(directory / "data", extra=["--slot-count", str(slot_count)])
    for node in cluster.nodes:
        node.prefix = prefix
    return cluster


def restart(cluster, node, prefix):
    node.stop()
    node.prefix = prefix
    cluster.start_node(node)
    cluster.wait_ready(WAIT_S)


def go_back(cluster, node, prefix):
    """Let a node come back with an earlier release, which needs an empty disk."""
    node.stop()
    shutil.rmtree(node.directory)
    restart(cluster, node, prefix)
    assert command_here("rebalance", "--wait", url=cluster.url).returncode == 0


@pytest.mark.long
def test_release_0_4_refuses_a_directory_of_this_one_and_changes_nothing(tmp_path):
    directory = tmp_path / "data"
    with kvstore.open(directory, timeout=WAIT_S) as db:
        db.put("k", 1, ttl=3_600)

    def files():
        return {file: file.read_bytes() for file in directory.rglob("*") if file.is_file()}

    before = files()
    program = "import sys, kvstore; kvstore.open(sys.argv[1])"
    command = [*prefix_for(RELEASE_0_4, tmp_path), sys.executable, "-c", program, directory]
    refused = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, check=False)
    assert "this release knows format 4: it was written by a newer release" in refused.stderr
    assert files() == before


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("before", "after"),
    [
        (LAST_RELEASE, None),
        (None, LAST_RELEASE),
        pytest.param(RELEASE_0_10, None, marks=pytest.mark.longest),
        pytest.param(RELEASE_0_9, None, marks=pytest.mark.longest),
        pytest.param(RELEASE_0_8, None, marks=pytest.mark.longest),
        pytest.param(RELEASE_0_7, None, marks=pytest.mark.longest),
        pytest.param(RELEASE_0_6, None, marks=pytest.mark.longest),
        pytest.param(RELEASE_0_5, None, marks=pytest.mark.longest),
        pytest.param(RELEASE_0_4, None, marks=pytest.mark.longest),
        pytest.param(None, RELEASE_0_4, marks=pytest.mark.longest),
        pytest.param(OLDEST_RELEASE, None, marks=pytest.mark.longest),
    ],
)
def test_the_page_leads_to_another_release_under_load(before, after, tmp_path):
    old, new = prefix_for(before, tmp_path), prefix_for(after, tmp_path)
    has_transactions = (before or after) in RELEASES[RELEASES.index(RELEASE_0_6) :]
    # Only a batch of more than 24 slots counts as large (R24).
    transacting, slot_count = ((old, new), 32) if has_transactions else ((), 16)
    cluster = cluster_with(old, tmp_path, slot_count)
    (can_stop,) = commands("operate/upgrading.md", "By hand")
    status = 'kvstore status  # until it says "no problems"'
    terminal = Terminal(tmp_path)
    terminal.variables["KVSTORE_URL"] = cluster.url
    with (
        running(cluster),
        terminal.programs(old, new) as go_on,
        terminal.programs(*transacting, name="transacting_program") as transact,
    ):
        for node in cluster.nodes:
            where = ""
            if before == OLDEST_RELEASE and node is cluster.nodes[0]:
                refused = command_here("can-stop", node.name, url=cluster.url)
                assert refused.stderr == f"kvstore: {OTHER_RELEASE}\n"
                where = shlex.join(old)
            terminal.paste(f"{where} {can_stop}", n1=node.name)
            if after == RELEASE_0_4:  # it has an older data format
                go_back(cluster, node, new)
            else:
                restart(cluster, node, new)
            is_last = node is cluster.nodes[-1]
            assert (UNDER_WAY in terminal.paste(status)) != is_last
            go_on()
            transact()


@pytest.mark.long
@pytest.mark.timeout(400)
def test_primaries_move_into_a_zone_when_all_nodes_are_upgraded_and_the_way_back_stays(tmp_path):
    old = prefix_for("19ca2bc", tmp_path)
    cluster = cluster_with([], tmp_path)
    n1, _, n3 = cluster.nodes
    n3.prefix = old

    def rebalance(*options):
        return command_here("rebalance", *options, "--timeout", "60", url=cluster.url)

    with running(cluster), kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        db.put("k", 1)
        wish = "--primary-zone", "near", "--zone", "n1=near"
        refused = rebalance(*wish)
        assert refused.returncode
        assert "'n3' runs an earlier one" in refused.stderr or "primary_zone" in refused.stderr
        restart(cluster, n3, [])
        wait_for(lambda: rebalance(*wish).returncode == 0, "all nodes have greeted each other")
        wait_for(lambda: leads(n1).get("n1", 0) >= 16, "n1 leads all slots")
        restart(cluster, n1, [])
        wait_for(lambda: leads(n1).get("n1", 0) >= 16, "n1 leads them again")
        assert rebalance("--primary-zone", "").returncode == 0
        wait_for(lambda: 5 <= leads(n1).get("n1", 0) <= 7, "n1 leads its share")
        go_back(cluster, n3, old)
        n1.stop()
        assert db.incr("k") == 2


@pytest.mark.long
def test_ordered_scans_and_bounds_work_with_nodes_of_release_0_6(tmp_path):
    cluster = cluster_with(prefix_for(RELEASE_0_6, tmp_path), tmp_path)
    upgraded = cluster.nodes[0]
    upgraded.prefix = []
    keys = [f"k{number:03}" for number in range(300)]
    with running(cluster), kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        db.put_many(dict.fromkeys(keys, 1))
        with closing(HTTPConnection(HOST, upgraded.http_port, timeout=WAIT_S)) as connection:
            connection.request("GET", "/v1/kv?ordered=1&reverse=1&limit=50")
            assert json.load(connection.getresponse())["keys"] == keys[::-1][:50]
        bounds = {"start": keys[10], "stop": keys[200]}
        assert db.count("k", **bounds) == db.delete_prefix("k", **bounds) == 190
        assert [key for key, _ in db.scan("k", ordered=True)] == keys[:10] + keys[200:]


@pytest.mark.long
def test_earlier_nodes_refuse_a_range_also_if_it_is_forwarded(tmp_path):
    cluster = cluster_with(prefix_for(RELEASE_0_4, tmp_path), tmp_path)
    upgraded = cluster.nodes[0]
    upgraded.prefix = []

    def with_client(tag):
        try:
            return [key for key, _ in db.scan(tag, stop=f"{tag}c", reverse=True)]
        except BadRequest as error:
            return str(error)

    def through_the_upgraded_node(tag):
        query = urlencode({"prefix": tag, "stop": f"{tag}c", "reverse": 1})
        with closing(HTTPConnection(HOST, upgraded.http_port, timeout=WAIT_S)) as connection:
            connection.request("GET", f"/v1/kv?{query}")
            answer = json.load(connection.getresponse())
        return answer.get("keys") or answer["detail"]

    tags = [f"{{{number}}}" for number in range(60)]
    with running(cluster), kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        db.put_many({tag + name: 1 for tag in tags for name in "abc"})
        for ask in (with_client, through_the_upgraded_node):
            answers = {tag: ask(tag) for tag in tags}
            refused = [tag for tag in tags if answers[tag] != [f"{tag}b", f"{tag}a"]]
            assert 0 < len(refused) < len(tags)
            assert all("upgrade all nodes first" in answers[tag] for tag in refused)
        assert db.count() == db.delete_prefix("{") == 3 * len(tags)


@pytest.mark.long
def test_earlier_nodes_keep_copies_of_batches_that_they_would_refuse(tmp_path):
    old = prefix_for("19ca2bc", tmp_path)
    cluster = cluster_with(old, tmp_path)
    upgraded = cluster.nodes[0]
    upgraded.prefix = []
    stored, refusals = {}, []
    with running(cluster), kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        for tag in range(100):
            batch = {f"{{{tag}}}{number}": number for number in range(2_000)}
            try:
                db.batch(batch)
                stored |= batch
            except BadRequest as error:
                refusals.append(str(error))
            if stored and refusals:
                break
        assert stored
        assert "1 to 1024" in refusals[0]
        upgraded.stop()
        assert dict(db.scan()) == stored
        go_back(cluster, upgraded, old)
        cluster.nodes[1].stop()
        assert dict(db.scan()) == stored


ACCOUNTS = [f"account:{number}" for number in range(7)]
ROUNDS = [f"round:{number}" for number in range(7)]


def transfer(tx):
    """See `program_beside_transactions`."""
    number = tx.get(ROUNDS[0]) + 1
    source, target = (ACCOUNTS[at % len(ACCOUNTS)] for at in (number, number + 3))
    balances = tx.get_many([source, target])
    tx.put(source, balances[source] - 5)
    tx.put(target, balances[target] + 5)
    for key in ROUNDS:
        tx.put(key, number)


def refusal(db):
    """Try a transfer; return why it was refused, or "" if it has committed."""
    try:
        db.transact(transfer)
    except BadRequest as error:
        return str(error)
    return ""


def is_refused_naming(db, old_nodes):
    """For up to a second, the refusal may still name a node that has just been upgraded."""
    text = refusal(db)
    assert "runs an earlier one" in text
    return any(repr(node.name) in text or node.address in text for node in old_nodes)


@contextmanager
def program_beside_transactions(prefix, terminal):
    """Run the program; yield a function that ends it and returns the sum of its deposits."""
    command = [*prefix, sys.executable, PROGRAMS / "program_beside_transactions.py"]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, env=terminal.variables, stdin=pipe, stdout=pipe) as program:
        try:
            yield lambda: int(program.communicate(timeout=WAIT_S)[0])
        finally:
            program.kill()


@pytest.mark.long
@pytest.mark.timeout(600)
def test_transactions_across_slots_begin_when_the_last_node_is_upgraded(tmp_path):
    old = prefix_for(RELEASE_0_5, tmp_path)
    cluster = cluster_with(old, tmp_path)
    terminal = Terminal(tmp_path)
    terminal.variables["KVSTORE_URL"] = cluster.url
    with (
        running(cluster),
        kvstore.connect(cluster.url, timeout=WAIT_S) as db,
        terminal.programs(old) as go_on,
    ):
        db.put_many(dict.fromkeys([*ACCOUNTS, *ROUNDS, "passes"], 0))
        with program_beside_transactions(old, terminal) as end_program:
            for upgraded, node in enumerate(cluster.nodes):
                left = cluster.nodes[upgraded:]
                wait_for(partial(is_refused_naming, db, left), "a refusal names an old node")
                if upgraded == 2:  # the refused calls have left the way back open
                    restart(cluster, cluster.nodes[0], node.prefix)
                    restart(cluster, cluster.nodes[0], [])
                restart(cluster, node, [])
                go_on()
            assert set(db.get_many(ROUNDS).values()) == {0}
            wait_for(lambda: not refusal(db), "all nodes have greeted each other")
            transfers, enough = 1, db.get("passes") + 2 * len(ACCOUNTS)
            deadline = time.monotonic() + WAIT_S
            while transfers < 50 or db.get("passes") < enough:
                assert time.monotonic() < deadline, "the program of 0.5 has stopped"
                db.transact(transfer)
                transfers += 1
            go_on()
            deposits = end_program()
        state = db.get_many([*ACCOUNTS, *ROUNDS])
        assert sum(state[key] for key in ACCOUNTS) == deposits
        assert {state[key] for key in ROUNDS} == {transfers}


@pytest.mark.long
@pytest.mark.longest
def test_after_a_transaction_the_way_back_to_0_5_is_a_restore(tmp_path):
    old = prefix_for(RELEASE_0_5, tmp_path)
    state = dict.fromkeys(ACCOUNTS, 1)

    def old_command(*arguments):
        command = [*old, sys.executable, "-m", "kvstore", *map(str, arguments)]
        return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)

    with running(cluster_with([], tmp_path)) as cluster:
        with kvstore.connect(cluster.url) as db:
            db.batch(state)
        assert command_here("backup", str(tmp_path / "new"), url=cluster.url).returncode == 0
        assert old_command("backup", tmp_path / "old", "--url", cluster.url).returncode == 0
    for node in cluster.nodes:
        node.prefix = old
        cluster.start_node(node)
    for node in cluster.nodes:
        try:
            assert node.process.wait(WAIT_S) != 0
        finally:
            kill(node)
        assert "written by a newer release" in node.log_path.read_text()
    with (
        running(cluster_with(old, tmp_path / "downgraded")) as downgraded,
        kvstore.connect(downgraded.url) as db,
    ):
        assert command_here("restore", str(tmp_path / "new"), url=downgraded.url).returncode == 0
        assert dict(db.scan()) == state
        db.delete_many(ACCOUNTS)
        assert old_command("restore", tmp_path / "old", "--url", downgraded.url).returncode == 0
        assert dict(db.scan()) == state
