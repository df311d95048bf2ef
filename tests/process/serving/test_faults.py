"""What clients notice when replicas and engines die, and when revisions change."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import psutil
import pytest

import kvstore
from kvstore.models import Registry
from kvstore.models.aio.trials import trial_key
from kvstore.serving.records import PREFIX
from tests.support.cluster_processes import command_here
from tests.support.model_services import ENGINE, files_of, publish, services
from tests.support.waiting import WAIT_S, wait_for

MODEL = "guide"
LONG = "word " * 10_000
"""An answer that takes minutes."""


class Guide:
    """A model with two replicas, one with memory for two revisions, and a gateway."""

    def __init__(self, url, db, services, log):
        self.url = url
        self.db = db
        self.log = log
        self.registry = Registry(db)
        self.services = services
        publish(self.registry, MODEL, Tokyo="Japan", slow=LONG, delay_s=0.02)
        self.replicas = [self.replica("--room", room) for room in "12"]
        self.gateway = services.gateway("--wait", f"{WAIT_S}s")

    def replica(self, *options):
        return self.services.replica(
            MODEL, "--grace", f"{WAIT_S}s", *options, engine=(*ENGINE, str(self.log))
        )

    def at(self, place):
        """Return the replica that an answer names."""
        return next(each for each in self.replicas if each.url.endswith(place[-5:]))

    def publish(self, **facts):
        """Publish a revision, and return its number when all replicas serve it."""
        number = publish(self.registry, MODEL, slow=LONG, delay_s=0.02, **facts)
        self.wait_until_all_serve(number)
        return number

    def wait_until_all_serve(self, number):
        def served():
            found = [value for key, value in self.db.scan(PREFIX) if "replica:guide:" in key]
            return {value.get("revision") for value in found if not value.get("alias")}

        wait_for(lambda: served() == {number}, f"all serve revision {number}")


@pytest.fixture(scope="module")
def guide(url, tmp_path_factory):
    folder = tmp_path_factory.mktemp("guide")
    with kvstore.connect(url) as db, services(url, folder) as found:
        yield Guide(url, db, found, folder / "left")


@pytest.fixture
def client(guide, openai):
    url = f"{guide.gateway.url}/v1"
    with openai.OpenAI(base_url=url, api_key="none", max_retries=0) as found:
        yield found


def begin(client, prompt, **fields):
    """Begin a streamed answer; returns the name of the replica, and the stream."""
    fields = fields or {"seed": 1}  # so that no other replica continues it
    raw = client.chat.completions.with_raw_response.create(
        model=MODEL, messages=[{"role": "user", "content": prompt}], stream=True, **fields
    )
    return raw.headers["X-Replica"], raw.parse()


def ask(client, prompt):
    """Return the text of an answer, with the revision and the replica that gave it."""
    raw = client.chat.completions.with_raw_response.create(
        model=MODEL, messages=[{"role": "user", "content": prompt}]
    )
    answer = raw.parse().choices[0].message.content
    return answer, int(raw.headers["X-Revision"]), raw.headers["X-Replica"]


@contextmanager
def steady_load(client):
    """Ask all the time; gives the answers, and raises what failed."""
    answers, ended = [], []

    def work(number):
        while not ended:
            answers.append(ask(client, f"Tokyo {number}"))

    with ThreadPoolExecutor(2) as pool:
        working = [pool.submit(work, number) for number in range(2)]
        try:
            yield answers
        finally:
            ended.append(True)
    for each in working:
        each.result()


@pytest.mark.long
def test_a_new_revision_replaces_the_old_one_without_a_gap(guide, client):
    old = guide.publish(Tokyo="Japan")
    with steady_load(client) as answers:
        new = guide.publish(Tokyo="Japan, Asia")
        assert ask(client, "Tokyo")[:2] == ("Japan, Asia ", new)
        done = command_here("models", "rollback", MODEL, url=guide.url)
        assert done.stdout == f"{old}\n"
        guide.wait_until_all_serve(old)
        assert ask(client, "Tokyo")[:2] == ("Japan ", old)
    assert {answer[:2] for answer in answers} == {("Japan ", old), ("Japan, Asia ", new)}


@pytest.mark.long
def test_a_revision_that_fails_leaves_the_old_one_in_place(guide, client):
    good = guide.publish(Tokyo="Japan")
    broken = publish(guide.registry, MODEL, broken=True)
    wait_for(lambda: guide.db.get(trial_key(MODEL, broken)), "it does not start")
    check = {"messages": [{"role": "user", "content": "Tokyo"}], "answer": "Japan"}
    wrong = guide.registry.publish(MODEL, files_of({"Tokyo": "Atlantis"}, [check])).number
    guide.registry.promote(MODEL, wrong)
    wait_for(lambda: guide.db.get(trial_key(MODEL, wrong)), "its answer is wrong")
    assert "is 'Atlantis ', without 'Japan'" in guide.db.get(trial_key(MODEL, wrong))
    files = {**files_of({}), "checks.jsonl": b"{"}
    damaged = guide.registry.publish(MODEL, files, check=False).number
    guide.registry.promote(MODEL, damaged)
    wait_for(lambda: guide.db.get(trial_key(MODEL, damaged)), "its prompts cannot be read")
    guide.wait_until_all_serve(good)
    assert ask(client, "Tokyo")[:2] == ("Japan ", good)
    late = guide.replica("--silence", "3s")  # it starts with the last revision that did run
    assert late.has_logged(f'"revision": {good}, "event": "revision served"')
    hanging = late.engine()
    hanging.suspend()
    wait_for(lambda: not hanging.is_running(), "an engine that hangs is ended")
    late.end()


@pytest.mark.long
def test_the_canary_gets_its_share_of_the_conversations(guide, client):
    current = guide.publish(Tokyo="Japan")
    canary = guide.registry.publish(MODEL, files_of({"Tokyo": "Nippon"})).number
    guide.registry.promote(MODEL, canary, alias="canary")
    replica = guide.replica("--alias", "canary")

    def places():
        return {n: ask(client, f"Tokyo {n}")[1:] for n in range(40)}

    assert {revision for revision, _ in places().values()} == {current}
    done = command_here("models", "canary", MODEL, "50", url=guide.url)
    assert done.returncode == 0, done.stderr
    wait_for(lambda: len(set(places().values())) == 3, "all three replicas answer")
    wait_for(lambda: places() == places(), "each conversation stays where it is")
    replica.end()
    assert {revision for revision, _ in places().values()} == {current}


@pytest.mark.long
def test_an_engine_stops_when_its_client_leaves(guide, client):
    guide.publish(Tokyo="Japan")
    _, stream = begin(client, "slow")
    next(stream)
    stream.close()
    wait_for(guide.log.exists, "the engine hears of it")


@pytest.mark.long
def test_another_replica_continues_an_answer(guide, client):
    words = [f"{number} " for number in range(1_000)]
    good = guide.publish(count="".join(words))
    place, stream = begin(client, "count", max_tokens=200, stream_options={"include_usage": True})
    guide.at(place).engine().kill()
    *events, last = stream
    assert [event.choices[0].delta.content for event in events] == ["", *words[:200], ""]
    assert {(event.id, event.model) for event in events} == {(last.id, MODEL)}
    assert (last.usage.prompt_tokens, last.usage.completion_tokens) == (1, 200)
    assert guide.gateway.has_logged("answer continued")
    guide.wait_until_all_serve(good)


@pytest.mark.long
def test_engines_that_died_start_again_but_a_request_kills_only_two(guide, client, openai):
    good = guide.publish(Tokyo="Japan")
    place, stream = begin(client, "slow")
    guide.at(place).engine().kill()
    with pytest.raises(openai.APIError, match="in the middle of its answer"):
        list(stream)
    guide.wait_until_all_serve(good)
    with pytest.raises(openai.InternalServerError, match="2 replicas failed with this request"):
        ask(client, "die")
    assert ask(client, "Tokyo")[0] == "Japan "


@pytest.mark.long
def test_a_replica_that_hangs_is_left_for_another_one(guide, client, openai):
    guide.publish(Tokyo="Japan")
    hasty = guide.services.gateway("--first-text", "3s", "--silence", "3s")
    with openai.OpenAI(base_url=f"{hasty.url}/v1", api_key="none", max_retries=0) as other_client:
        # A replica that has failed in an earlier test may still rest at the first gateway.
        wait_for(lambda: ask(client, "Hi")[2] == ask(other_client, "Hi")[2], "both choose alike")
        place, stream = begin(other_client, "slow")
        hanging = guide.at(place)
        hanging.engine().suspend()
        with pytest.raises(openai.APIError, match="silent for 3 s"):
            list(stream)
        other, stream = begin(other_client, "slow")
        stream.close()
        hanging.engine().resume()
    assert other != place


@pytest.mark.long
def test_a_whole_answer_does_not_wait_for_a_replica_that_gives_no_sign_of_life(guide, client):
    guide.publish(Tokyo="Japan")
    place = ask(client, "Tokyo")[2]
    frozen = psutil.Process(guide.at(place).process.pid)
    frozen.suspend()
    try:
        answer, _, other = ask(client, "Tokyo")
    finally:
        frozen.resume()
    assert answer == "Japan "
    assert other != place


@pytest.mark.long
def test_another_replica_answers_when_one_dies(guide, client, openai):
    guide.publish(Tokyo="Japan")
    place, stream = begin(client, "slow")
    victim = guide.at(place)
    engine = victim.engine()
    with steady_load(client) as answers:
        victim.kill()
        with pytest.raises(openai.APIError, match="in the middle of its answer"):
            list(stream)
        seen = len(answers)
        wait_for(lambda: len(answers) > seen + 3, "answers go on")
    assert {answer for answer, _, _ in answers} == {"Japan "}
    wait_for(lambda: not engine.is_running(), "the engine ends with its replica")
