"""Tables on nodes and in programs of two releases."""

import subprocess
import sys
from http import HTTPStatus
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

import kvstore
from kvstore import recipes
from tests.support.cluster_processes import make_cluster
from tests.support.earlier_release import LAST_RELEASE, running_from
from tests.support.local_clusters import running
from tests.support.releases import source_of
from tests.support.tables import New, assert_indexes_match, new_code
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.long

OLD_PROGRAM = """
import sys
from dataclasses import dataclass

import kvstore
from kvstore import recipes

@dataclass
class User:
    id: int
    email: str | None
    city: str

with kvstore.connect(sys.argv[1], timeout=60) as db:
    users = recipes.table(db, "user", type=User, unique=["email"], index=sys.argv[3:])
    users.build()
    for number in range(20):
        users.put(User(number, f"{sys.argv[2]}{number}", sys.argv[2]))
    if not sys.argv[3:]:
        users.drop("city")
"""


def status_of_put(node, key):
    url = f"http://127.0.0.1:{node.http_port}/v1/kv/{key}"
    try:
        with urlopen(
            Request(url, b"1", {"Content-Type": "application/json"}, method="PUT"), timeout=WAIT_S
        ) as answer:
            return answer.status
    except HTTPError as error:
        error.close()
        return error.code


def test_both_releases_use_a_table_that_only_the_new_node_guards(tmp_path):
    def old_program(*arguments):
        subprocess.run(
            [*old, sys.executable, "-c", OLD_PROGRAM, cluster.url, *arguments], check=True
        )

    def command(*words):
        subprocess.run([sys.executable, "-m", "kvstore", *words, "--url", cluster.url], check=True)

    old = running_from(source_of(LAST_RELEASE, tmp_path / "source"))
    cluster = make_cluster(tmp_path / "nodes", 3, ["--slot-count", "16", "--durability", "os"])
    new_node, *old_nodes = cluster.nodes
    for node in old_nodes:
        node.prefix = old
    with running(cluster), kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        for number in range(6):  # some of these definitions are on old nodes
            recipes.table(db, f"table{number}", type=New).build()
            assert status_of_put(new_node, f"table{number}:1") == HTTPStatus.BAD_REQUEST
        old_program("Rome", "city")
        new_code(db).build()
        command("backup", tmp_path / "backups")
        old_program("Oslo")
        new_code(db).put(New(100, "new", "Bern"))
        assert new_code(db).count("city+score", "Oslo") == 20
        assert_indexes_match(db)
        command("restore", tmp_path / "backups", "--prefix", "user:", "--replace")
        assert new_code(db).count("city+score", "Rome") == 20
        assert_indexes_match(db)
