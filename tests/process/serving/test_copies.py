"""A replica and the copies of its revisions."""

import pytest

from kvstore.models import Registry
from tests.support.model_services import files_of, publish, services
from tests.support.waiting import wait_for


@pytest.mark.long
def test_a_replica_keeps_the_copy_and_the_engine_that_it_needs(url, db, tmp_path):
    cache = tmp_path / "ringkv/models"
    models = Registry(db, cache=cache)

    def copies():
        return sorted(path.name.partition("-")[0] for path in cache.glob("copies/[0-9]*"))

    publish(models, "copies")
    with services(url, tmp_path) as found:
        replica = found.replica("copies", "--cache-limit", "1")
        assert models.clean(limit=0) == []
        engine = replica.engine()

        models.publish("copies", {**files_of({}), "checks.jsonl": b"{"}, check=False)
        models.promote("copies", 2)
        wait_for(lambda: replica.has_logged("checks.jsonl, line 1"), "it refuses the revision")
        assert engine.is_running()

        publish(models, "copies")
        wait_for(lambda: not engine.is_running(), "it changes to the third revision")
        assert copies() == ["1", "3"]
        wait_for(lambda: models.clean(limit=0), "the first copy is free")
        assert copies() == ["3"]
    models.delete_model("copies")
