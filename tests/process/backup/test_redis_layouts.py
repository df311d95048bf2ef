"""A restore never leaves a Redis database in both layouts, which every gateway would refuse."""

import pytest

from tests.support.cluster_processes import command_here

pytestmark = pytest.mark.long

SINGLE = ["{redis:1}kcart", "{redis:1}fsingle", "{redis:1:0000}fsingle"]
SPREAD = ["{redis:1:0ce4}kb", "{redis:1}fspread", "{redis:1:0000}fspread"]


@pytest.fixture
def run(node_url, tmp_path):
    def run(command, options="", status=0):
        done = command_here(command, str(tmp_path), *options.split(), url=node_url)
        assert done.returncode == status, done.stderr
        return done.stderr

    return run


@pytest.mark.parametrize(
    ("saved", "current", "prefix"),
    [
        pytest.param(SINGLE, SPREAD, "{redis:1}", id="spread since"),
        pytest.param(SPREAD, SINGLE[1:], "{redis:1:", id="empty, but recorded"),
        pytest.param(SINGLE[:1], SPREAD[:1], "{redis:1}", id="both of release 0.12"),
    ],
)
def test_another_layout_is_refused_unless_it_is_replaced(node_db, run, saved, current, prefix):
    others = ["user:1", "{redis:10}kcart"]
    node_db.put_many(dict.fromkeys([*saved, *others], 1))
    run("backup")
    node_db.batch(dict.fromkeys(current, 1), deletes=[*saved, *others])
    for options in "--keep-existing", "--replace", f"--exact --yes --prefix {prefix}":
        assert "Redis database 1 is" in run("restore", options, status=2)
    assert set(dict(node_db.scan())) == {*current}
    for options in "--prefix user:", "--prefix {redis:10}", "--into copy:", "--exact --yes":
        run("restore", options)
    run("restore", "--keep-existing")
    assert set(dict(node_db.scan())) == {*saved, *others}


def test_a_backup_with_both_layouts_can_be_continued(node_db, run):
    """Release 0.12 left the old keys when `--spread` changed."""
    node_db.put_many({SINGLE[0]: 1, SPREAD[0]: 1})
    run("backup")
    node_db.delete(SPREAD[0])
    run("restore", "--keep-existing")
    assert node_db.get(SPREAD[0]) == 1
