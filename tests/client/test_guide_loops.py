"""The endless loops of docs/use/queues.md and docs/use/watch.md, which the pages only define."""

from contextlib import closing

import pytest

import kvstore
from kvstore import recipes
from tests.support.doc_blocks import BLOCK, in_python
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_S


def function_of(page, name, **session):
    blocks = BLOCK.finditer((ROOT / page).read_text())
    (source,) = (block["source"] for block in blocks if f"def {name}(" in block["source"])
    in_python(source, session)
    return session[name]


@pytest.mark.long
def test_the_worker_survives_a_failed_job():
    def handle(value):
        raise SystemExit if value == "stop" else ValueError(value)

    with kvstore.open(":memory:", timeout=WAIT_S) as db:
        jobs = recipes.queue(db, "jobs", attempts=1)
        jobs.put("bad")
        jobs.put("stop")
        with pytest.raises(SystemExit):
            function_of("docs/use/queues.md", "run_worker")(jobs, handle)
        assert [job.value for job in jobs.failed()] == ["bad"]


def test_history_and_live_changes_have_each_key_once():
    with kvstore.open(":memory:", timeout=WAIT_S) as db:
        db.put("{room}:1", "old")
        with closing(function_of("docs/use/watch.md", "messages", db=db)("{room}:")) as messages:
            assert next(messages) == "old"
            db.put("{room}:1", "old")  # now both the scan and the watch have this key
            db.put("{room}:2", "new")
            assert next(messages) == "new"
