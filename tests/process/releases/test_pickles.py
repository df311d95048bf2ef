"""Programs of two releases exchange pickles, as producers and workers do during an upgrade."""

import subprocess
import sys

import pytest

from tests.support.cluster_processes import running_cluster, with_long_timeout
from tests.support.earlier_release import LAST_RELEASE, running_from
from tests.support.releases import source_of
from tests.support.waiting import WAIT_S

PRODUCER = """
import pickle, sys, kvstore
from kvstore import recipes

db = kvstore.connect(sys.argv[1])
objects = db, db.mapping("map:"), recipes.queue(db, "jobs")
sys.stdout.buffer.write(pickle.dumps(objects))
"""

WORKER = """
import pickle, sys

db, mapping, jobs = pickle.load(sys.stdin.buffer)
jobs.put(db.incr("count"))
with jobs.take() as job:
    mapping["last"] = job.value
print(db.get("map:last"))
"""


@pytest.mark.long
def test_each_release_uses_the_pickled_clients_and_queues_of_the_other(tmp_path):
    old = running_from(source_of(LAST_RELEASE, tmp_path / "old"))
    new = []
    with running_cluster(tmp_path / "nodes", 1, ["--slot-count", "4"]) as cluster:

        def run(release, program, stdin=b""):
            command = [*release, sys.executable, "-c", program, with_long_timeout(cluster.url)]
            return subprocess.check_output(command, input=stdin, timeout=WAIT_S)

        assert int(run(new, WORKER, run(old, PRODUCER))) == 1
        assert int(run(old, WORKER, run(new, PRODUCER))) == 2
