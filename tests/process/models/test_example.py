"""The training of the example on real nodes: `make models` shows the rest."""

import os
import subprocess
import sys
from contextlib import nullcontext

import pytest

from kvstore.models import Registry
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.libraries, pytest.mark.timeout(900)]


@pytest.fixture
def models(db):
    registry = Registry(db)
    yield registry
    if "cities" in registry.names():
        registry.delete_model("cities")


def test_training_begins_when_the_late_worker_is_there(cluster, db, models, tmp_path):
    endpoint = f"--rdzv-endpoint={cluster.url.removeprefix('kv://')}"
    command = [
        *(sys.executable, "-m", "torch.distributed.run", "--nnodes=1:2", "--rdzv-backend=kvstore"),
        *(endpoint, "--rdzv-id=late", "--rdzv-conf=last_call_timeout=1", "--local-addr=127.0.0.1"),
        *("-m", "examples.model_service.train", "--workers=2", "--epochs=1", "--cities=10"),
    ]

    def start(name):
        with (tmp_path / name).open("wb") as log:
            environment = {
                **os.environ,
                "KVSTORE_URL": cluster.url,
                "XDG_CACHE_HOME": str(tmp_path / "cache"),
            }
            return subprocess.Popen(command, stdout=log, stderr=log, env=environment)

    trainers = [start("early")]
    try:
        said = (tmp_path / "early").read_text
        wait_for(lambda: "1 of 2 workers are there: waiting" in said(), "one waits", 300)
        trainers.append(start("late"))
        assert [trainer.wait(300) for trainer in trainers] == [0, 0], said()
    finally:
        for trainer in trainers:
            trainer.terminate()
            trainer.wait()
    assert db.get("trainer:cities-10")["workers"] == 2
    [revision] = models.revisions("cities")
    files = {file.name for file in models.files("cities", revision.number)}
    assert {"config.json", "model.safetensors", "tokenizer.json", "checks.jsonl"} <= files


def test_a_trained_model_answers_like_the_data_it_learned_from(tmp_path):
    import torch

    from examples.model_service import cities, learning, model

    torch.set_num_threads(1)  # more of them only wait for each other
    torch.manual_seed(0)
    exchanges, _ = cities.exchanges(cities.largest(3))
    examples = model.Examples(exchanges, model.make_tokenizer())
    network = model.build()
    assert not any(examples.right_answers(network))
    course = learning.Course(network, learning.METHODS["adam"], epochs=60)
    losses = [course.epoch(examples, number) for number in range(1, 61)]
    assert losses[-1] < losses[0] / 10
    assert all(examples.right_answers(network))
    model.save(network, model.make_tokenizer(), tmp_path)
    question, answer = exchanges[0]
    assert model.reply(tmp_path, [{"role": "user", "content": question}]) == answer


@pytest.mark.parametrize(
    ("planted", "failure"),
    [
        ({}, None),
        ({"text": "the model's mistake"}, None),
        ({"error": "cut", "gateway": "host:killed"}, None),
        ({"error": "cut"}, "broken, through others"),
        ({"text": "right right"}, "wrong"),
        ({"text": "", "error": "timeout", "gateway": "host:killed"}, "none at all"),
        ({"text": "", "wanted": ""}, "none at all"),
        ({"revision": 3}, "from a revision that must not answer"),
    ],
)
async def test_a_wrong_or_missing_answer_fails_the_example(planted, failure, cluster, monkeypatch):
    from examples.model_service import run
    from examples.model_service.conversations import Answer

    good = Answer(
        **dict.fromkeys(("begun", "first_text", "ended", "revision"), 1),
        **dict.fromkeys(("gateway", "replica", "replica_before"), "host:alive"),
        text="right",
        wanted="right",
        error="",
    )

    async def steps(show):
        show._killed = {"killed"}
        show._count([good, good._replace(**planted)])

    monkeypatch.setenv("KVSTORE_URL", cluster.url)
    monkeypatch.setattr(run.Show, "run", steps)
    monkeypatch.setattr(run.Show, "_replay", lambda *_: "the model's mistake")
    with pytest.raises(run.Failed, match=failure) if failure else nullcontext():
        await run.run(cluster, processes=None, name="untrained", stay=False)
