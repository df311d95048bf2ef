"""Commands say what the replicas really serve, and canaries serve only what they should."""

import json
import sys

import psutil
import pytest

import kvstore
from kvstore.models import NoSuchRevision, Registry
from kvstore.models.aio.trials import canary_key
from kvstore.models.sync.trials import Trials
from kvstore.serving.rollout import replicas_of
from tests.support.cluster_processes import command_here
from tests.support.model_services import ENGINE, files_of, publish, services
from tests.support.waiting import wait_for

UNLESS_FULL = """
import os, runpy, sys
if os.path.exists(sys.argv[2] + "/full"):
    sys.exit("out of memory")
sys.argv = sys.argv[1:]
runpy.run_path(sys.argv[0])
"""
"""Runs the engine, but not while a file ``full`` lies among those of the revision."""

UNLESS_HELD = """
import os, runpy, sys, time
while os.path.exists(sys.argv[2] + "/held"):
    open(sys.argv[2] + "/begun", "w").close()
    time.sleep(0.05)
sys.argv = sys.argv[1:]
runpy.run_path(sys.argv[0])
"""
"""Runs the engine when the file ``held`` is gone, and writes the file ``begun`` before."""


class Service:
    """A model with a name of its own."""

    def __init__(self, url, db, services, name):
        self.url, self.db, self.services, self.name = url, db, services, name
        self.registry = Registry(db)
        publish(self.registry, name)

    def add(self, **facts):
        return self.registry.publish(self.name, files_of(facts)).number

    def run(self, command, *arguments):
        return command_here("models", command, self.name, *map(str, arguments), url=self.url)

    def listed(self, *arguments):
        return json.loads(command_here("models", *arguments, "-o", "json", url=self.url).stdout)

    def record(self):
        (record,) = replicas_of(self.db, self.name).values()
        return record

    def wait_until_it_serves(self, revision, wanted):
        def state():
            records = replicas_of(self.db, self.name).values()
            return [(record.revision, record.wanted) for record in records]

        wait_for(lambda: state() == [(revision, wanted)], f"it serves {revision}, wants {wanted}")

    def wait_until_recorded(self, revision):
        """Wait for the record that a revision was served. Replicas write it in the background."""
        trials = Trials(self.db, self.name)
        wait_for(lambda: trials.was_served(revision, ""), f"revision {revision} is recorded")


@pytest.fixture
def service(url, tmp_path):
    with kvstore.connect(url) as db, services(url, tmp_path) as found:
        yield Service(url, db, found, tmp_path.name)


@pytest.mark.long
def test_a_refused_revision_is_shown_and_rollback_passes_over_it(service):
    service.services.replica(service.name)
    done = service.run("promote", service.add(broken=True), "--wait")
    assert done.returncode != 0
    assert "exited with status 1 (this model is broken)" in done.stderr
    service.wait_until_it_serves(1, 2)
    (row,) = [row for row in service.listed("replicas") if row["model"] == service.name]
    assert (row["serves"], row["wants"]) == ("revision 1", "revision 2")
    assert "this model is broken" in row["reason"]
    (row,) = [row for row in service.listed("list") if row["model"] == service.name]
    assert (row["current"], row["served"], row["reason"][:8]) == (2, [1], "refused:")
    rows = service.listed("list", service.name)
    assert [(row["replicas"], row["reason"][:8]) for row in rows] == [(1, ""), (0, "refused:")]

    done = service.run("promote", service.add(), "--wait")
    assert done.returncode == 0, done.stderr
    assert (service.record().revision, service.record().reason) == (3, "")
    done = service.run("rollback", "--wait")
    assert (done.returncode, done.stdout, service.record().revision) == (0, "1\n", 1)

    service.registry.delete_model(service.name)
    service.wait_until_it_serves(0, 0)


@pytest.mark.long
def test_promoting_again_tries_again(service, tmp_path):
    engine = (sys.executable, "-c", UNLESS_FULL, *ENGINE[1:])
    service.services.replica(service.name, engine=engine)
    registry = Registry(service.db, cache=tmp_path / "ringkv/models")
    first, second = (registry.download(service.name, n) for n in (1, service.add()))
    (second / "full").touch()
    assert "out of memory" in service.run("promote", 2, "--wait").stderr
    (second / "full").unlink()
    done = service.run("promote", 2, "--wait")
    assert done.returncode == 0, done.stderr
    assert service.record().revision == 2

    (first / "full").touch()  # a revision that has run is not refused, but fails all the same
    done = service.run("rollback", "--wait")
    assert done.returncode != 0
    assert "failed: the engine exited with status 1 (out of memory)" in done.stderr
    service.wait_until_it_serves(2, 1)


@pytest.mark.long
def test_a_rollout_stops_at_its_first_failure_until_the_next_promotion(service, tmp_path):
    for _ in range(2):
        service.services.replica(
            service.name, engine=(sys.executable, "-c", UNLESS_FULL, *ENGINE[1:])
        )
    folder = Registry(service.db, cache=tmp_path / "ringkv/models").download(
        service.name, service.add()
    )
    (folder / "full").touch()
    Trials(service.db, service.name).accept(2)  # as a canary on a larger machine does

    def states():
        records = replicas_of(service.db, service.name).values()
        return sorted((record.revision, record.reason[:8]) for record in records)

    assert "out of memory" in service.run("promote", 2, "--wait").stderr
    wait_for(lambda: states() == [(1, "failed: "), (1, "waiting:")], "both serve the old revision")
    (folder / "full").unlink()
    service.registry.promote(service.name, 2)
    wait_for(lambda: states() == [(2, ""), (2, "")], "the rollout continues")


@pytest.mark.long
def test_a_replica_restarts_with_its_copy_of_a_revision_that_was_removed(service):
    replica = service.services.replica(service.name)
    service.registry.promote(service.name, service.add(broken=True))
    wait_for(lambda: service.record().halts_rollout and service.record().revision, "it is back")

    done = service.run("delete", 1)
    assert done.returncode == 0
    assert [revision.number for revision in service.registry.revisions(service.name)] == [1, 2]

    replica.end()
    service.run("delete", 1)
    assert [revision.number for revision in service.registry.revisions(service.name)] == [2]
    service.services.replica(service.name)
    service.wait_until_it_serves(1, 2)


@pytest.mark.long
def test_a_share_for_an_unknown_model_gets_a_warning(service):
    done = command_here("models", "canary", "misspelt", "10", url=service.url)
    assert done.returncode == 0
    assert "there is no model 'misspelt'" in done.stderr
    assert service.run("canary", 10).stderr == ""


@pytest.mark.long
def test_one_replica_serves_when_a_promotion_interrupts_another(service, tmp_path):
    for _ in range(2):
        service.services.replica(
            service.name, engine=(sys.executable, "-c", UNLESS_HELD, *ENGINE[1:])
        )
    registry = Registry(service.db, cache=tmp_path / "ringkv/models")

    def states():
        records = replicas_of(service.db, service.name).values()
        return sorted((record.revision, record.wanted, record.reason) for record in records)

    for number in (service.add(), service.add()):
        folder = registry.download(service.name, number)
        (folder / "held").touch()
        registry.promote(service.name, number)
        wait_for((folder / "begun").exists, "an engine starts")
        expected = [(0, number, "starting"), (1, number, "waiting for the rollout lock")]
        wait_for(lambda: states() == expected, "the other replica serves")  # noqa: B023
    (folder / "held").unlink()
    assert "2 replicas serve" in service.run("promote", 3, "--wait").stderr


@pytest.mark.long
def test_an_embedding_model_does_not_replace_one_that_writes(service):
    service.services.replica(service.name)
    done = service.run("promote", service.add(embeds=True), "--wait")
    assert done.returncode == 2
    assert "does not answer any prompt" in done.stderr
    service.wait_until_it_serves(1, 2)


@pytest.mark.long
def test_a_revision_without_a_chat_template_is_served_only_on_request(service):
    replica = service.services.replica(service.name)
    service.wait_until_recorded(1)
    service.add(template="missing")
    for _ in range(2):  # having been current does not make it a rollback
        assert service.run("promote", 1, "--wait").returncode == 0
        done = service.run("promote", 2, "--wait")
        assert done.returncode == 2
        assert "chat template" in done.stderr
        assert "--allow-api-change" in done.stderr
    replica.end()
    service.services.replica(service.name)
    service.wait_until_it_serves(1, 2)
    assert service.run("promote", 2, "--allow-api-change", "--wait").returncode == 0


@pytest.mark.long
def test_the_probe_of_the_served_revision_stops_no_rollback(service):
    service.registry.promote(service.name, service.add(embeds=True))
    service.registry.promote(service.name, service.add(template="missing"))
    service.services.replica(service.name)
    assert service.run("promote", service.add(), "--wait").returncode == 0
    assert service.record().continues, "it is probed as a chat model from now on"
    for number in (3, 4):
        service.wait_until_recorded(number)
    assert service.run("promote", 3, "--wait").returncode == 0
    for number in (4, 3, 2):  # the last one has never been served
        done = service.run("rollback", "--wait")
        assert (done.returncode, done.stdout) == (0, f"{number}\n")
    assert "at /v1/embeddings" in service.run("promote", service.add(), "--wait").stderr


@pytest.mark.long
def test_a_change_of_the_api_is_allowed_for_one_alias_at_a_time(service):
    service.services.replica(service.name)
    service.wait_until_recorded(1)
    service.registry.promote(service.name, service.add(template="missing"), alias="canary")
    canary = service.services._start("serve", service.name, "--alias", "canary", "--", *ENGINE)
    wait_for(lambda: service.registry.refusals(service.name), "the canary is refused")
    service.registry.promote(service.name, 2, alias="canary", allow_api_change=True)
    wait_for(lambda: canary.has_logged("revision served"), "the canary serves")
    assert "chat template" in service.run("promote", 2, "--wait").stderr


@pytest.mark.long
def test_a_new_replica_of_an_alias_knows_the_probe_to_pass(service):
    service.registry.promote(service.name, 1, alias="eu")
    first = service.services.replica(service.name, "--alias", "eu")
    wait_for(lambda: Trials(service.db, service.name).first_that_has_run([1]), "it is recorded")
    first.end()
    service.registry.promote(service.name, service.add(template="missing"), alias="eu")
    second = service.services._start("serve", service.name, "--alias", "eu", "--", *ENGINE)
    wait_for(lambda: any(map(second.has_logged, ["revision served", "not served"])), "it has tried")
    assert second.has_logged("chat template")


@pytest.mark.long
def test_returning_to_a_revision_that_an_earlier_release_served_needs_no_option(service):
    service.registry.promote(service.name, service.add(template="missing"))
    Trials(service.db, service.name).accept(2)  # all that a replica of 0.6 records
    service.registry.promote(service.name, service.add())
    service.services.replica(service.name)
    done = service.run("promote", 2, "--wait")
    assert done.returncode == 0, done.stderr


@pytest.mark.long
def test_waiting_does_not_end_before_a_replica_has_heard_of_the_promotion(service):
    replica = psutil.Process(service.services.replica(service.name).process.pid)
    service.wait_until_it_serves(1, 1)
    second = service.add()
    replica.suspend()
    try:
        service.registry.promote(service.name, second)
        done = service.run("rollback", "--wait", "--wait-timeout", "0.3s")
    finally:
        replica.resume()
    assert (done.returncode, done.stdout) == (2, "1\n")
    assert service.run("promote", 1, "--wait").returncode == 0


def test_a_rollback_ends_the_share_of_a_canary_only_if_it_leaves_that(service):
    name, registry, key = service.name, service.registry, canary_key(service.name)
    service.run("canary", 30)
    registry.promote(name, 1, alias="canary")
    with pytest.raises(NoSuchRevision):
        registry.rollback(name)
    registry.promote(name, service.add(), alias="canary")
    for number, share in ((service.add(), 0.3), (2, None)):
        registry.promote(name, number)
        assert (registry.rollback(name).number, service.db.get(key)) == (1, share)


def test_a_canary_that_was_current_gets_no_share_after_the_next_promotion(service):
    name, registry, key = service.name, service.registry, canary_key(service.name)
    service.run("canary", 30)
    for _ in range(2):  # the share stays from one canary to the next
        registry.promote(name, service.add(), alias="canary")
        registry.promote(name, "canary")
        registry.promote(name, "canary")
    with pytest.raises(NoSuchRevision):
        registry.promote(name, 99)
    assert service.db.get(key) == 0.3
    assert "its share is now 0" in service.run("promote", service.add()).stderr
    assert service.db.get(key) is None


def test_waiting_fails_without_replicas(service):
    done = service.run("promote", 1, "--wait", "--wait-timeout", "0.1s")
    assert done.returncode != 0
    assert "no replica follows it" in done.stderr


@pytest.mark.long
def test_a_canary_serves_its_revision_or_none(service):
    name, registry = service.name, service.registry
    registry.promote(name, service.add())
    registry.promote(name, service.add(), alias="canary")
    service.run("canary", 30)
    service.services.replica(name, "--alias", "canary", "--room", "2")
    registry.promote(name, "canary")
    service.wait_until_it_serves(0, 0)
    assert "its share is now 0" in service.run("rollback").stderr
    assert service.db.get(canary_key(name)) is None
    service.wait_until_it_serves(3, 3)

    done = service.run("promote", service.add(broken=True), "--as", "canary", "--wait")
    assert "this model is broken" in done.stderr
    service.wait_until_it_serves(0, 4)
    assert service.run("promote", 3, "--as", "canary", "--wait").returncode == 0
    registry.demote(name, "canary")
    service.wait_until_it_serves(0, 0)
