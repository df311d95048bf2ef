"""Models beside backups and restores."""

import asyncio
from contextlib import suppress
from random import Random

import pytest

import kvstore
from kvstore.backup import restoring
from kvstore.backup.choice import Choice, Mode
from kvstore.backup.copying import back_up
from kvstore.backup.folders.local import LocalFolder
from kvstore.client.address import parse_url
from kvstore.errors import AuthError, BadRequest, CorruptValue
from kvstore.models import NoSuchRevision, Registry
from kvstore.recipes import LeaseLost
from tests.support.cluster_processes import running_cluster
from tests.support.model_files import Watched, content
from tests.support.pages import Terminal, commands


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("node"), 1, ["--slot-count", "16"]) as cluster:
        yield cluster.url


@pytest.fixture
def db(url):
    with kvstore.connect(url, timeout=60) as client:
        client.delete_many([key for key, _ in client.scan()])
        yield client


def take_backup(url, folder):
    return asyncio.run(back_up(parse_url(url, timeout=60), LocalFolder(folder), lambda *_: None))


def restore(db, folder, backup, *, replace=False):
    choice = Choice(b"", b"", Mode.REPLACE if replace else Mode.KEEP_EXISTING)
    restoring.Restoring(LocalFolder(folder), backup, db, choice).run(lambda *_: None)


@pytest.mark.long
def test_the_manual_brings_back_one_model(url, db, models, tmp_path):
    for name in ("chat", "other"):
        models.publish(name, {"weights": bytes(2_000_000), "notes": b"1"})
        models.promote(name, 1)
    take_backup(url, tmp_path / "ringkv")
    models.publish("chat", {"notes": b"2"})
    for name in ("chat", "other"):
        models.delete_model(name)
    terminal = Terminal(tmp_path, {"/backups": tmp_path})
    terminal.variables |= {"KVSTORE_URL": f"{url}/?timeout=60", "XDG_CACHE_HOME": str(tmp_path)}
    for command in commands("operate/backup.md", "Bring back a model"):
        terminal.paste(command)
    assert models.names() == ["chat"]
    assert content(models.download("chat")) == {"weights": bytes(2_000_000), "notes": b"1"}
    assert list(db.scan("model-files:parts/other:")) == []
    assert models.publish("chat", {"notes": b"3"}).number == 3


def test_a_restore_needs_no_right_to_read(url, db, models, tmp_path, monkeypatch):
    def refuse(*_):
        raise AuthError("it may read no keys")

    models.publish("m", {"weights": b"1"})
    backup = take_backup(url, tmp_path / "saved")
    db.delete_many([key for key, _ in db.scan()])
    with monkeypatch.context() as patch:
        patch.setattr(type(db), "get_entry", refuse)
        restore(db, tmp_path / "saved", backup)
    assert content(models.download("m", 1)) == {"weights": b"1"}


def test_a_restore_writes_each_key_after_those_that_name_it(url, db, models, tmp_path, monkeypatch):
    """Earlier releases delete the parts that no list names."""
    for number in range(5):
        models.publish(f"m{number}", {"a": b"1", "b": b"2"})
    backup, written = take_backup(url, tmp_path / "saved"), []
    db.delete_many([key for key, _ in db.scan()])
    monkeypatch.setattr(restoring, "PORTION_KEYS", 1)
    watched = Watched(db, lambda call, keys, *_: call == "put_many" and written.extend(keys))
    restore(watched, tmp_path / "saved", backup)
    kinds = [key[:13] if b"-" in key else b"model:" for key in written if key.startswith(b"model")]
    assert kinds == 5 * [b"model:"] + 10 * [b"model-files:{"] + 10 * [b"model-files:p"]


class Programs:
    """Runs random operations. Between two requests of one, another one may run."""

    def __init__(self, url, db, folder, seed):
        self.url, self.db, self.folder, self.random = url, db, folder, Random(seed)
        self.backups = []
        self.is_restoring = False

    def run(self, *, is_nested=False):
        def interfere(*_):
            if self.random.random() < 0.15:
                self.run(is_nested=True)

        db = self.db if is_nested else Watched(self.db, interfere)
        operations = [self.publish, self.publish, self.download, self.delete, self.delete_model]
        operations += [self.clean, self.back_up, *(() if is_nested else 2 * [self.restore])]
        with suppress(NoSuchRevision, LeaseLost):
            self.random.choice(operations)(db, self.random.choice("ab"))

    def registry(self, db, cache="cache"):
        return Registry(db, cache=self.folder / cache)

    def publish(self, db, name):
        tags = self.random.sample("123456", 3)
        self.registry(db).publish(name, files_of(tags), tags=tags, keep=self.random.choice([1, 3]))

    def download(self, db, name):
        for revision in Registry(self.db).revisions(name)[:1]:
            try:
                copy = self.registry(db, str(self.random.random())).download(name, revision.number)
            except CorruptValue:
                assert self.is_restoring
            else:
                assert content(copy) == files_of(revision.tags)

    def delete(self, db, name):
        for revision in Registry(self.db).revisions(name)[:1]:
            with suppress(BadRequest):
                self.registry(db).delete(name, revision.number)

    def delete_model(self, db, name):
        self.registry(db).delete_model(name)

    def clean(self, db, _):
        self.registry(db).clean(limit=0)

    def back_up(self, *_):
        if not self.is_restoring:
            self.backups.append(take_backup(self.url, self.folder / "saved"))

    def restore(self, db, _):
        if self.backups:
            if self.random.random() < 0.3:  # as a new cluster
                self.db.delete_many([key for key, _ in self.db.scan()])
            backup, replace = self.random.choice(self.backups), self.random.random() < 0.5
            self.is_restoring = True
            restore(db, self.folder / "saved", backup, replace=replace)
            self.is_restoring = False


def files_of(tags):
    return {tag: tag.encode() for tag in tags}


@pytest.mark.long
@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.longest) for seed in range(2, 6))]
)
def test_every_listed_revision_downloads_whole(url, db, tmp_path, monkeypatch, seed):
    monkeypatch.setattr(restoring, "PORTION_KEYS", 3)
    monkeypatch.setattr(restoring, "THREADS", 1)
    programs, downloads = Programs(url, db, tmp_path, seed), 0
    for step in range(30):
        programs.run()
        models = programs.registry(db, f"empty{step}")
        for name in models.names():
            for revision in models.revisions(name):
                assert content(models.download(name, revision.number)) == files_of(revision.tags)
                downloads += 1
    assert downloads > 10
