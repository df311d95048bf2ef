"""Objects that an earlier release has pickled, such as the arguments of a job, still work."""

import pickle
import subprocess
import sys
from types import SimpleNamespace

import pytest

import kvstore
from scripts.common.earlier_release import RELEASE_0_4, RELEASES, running_from
from tests.support.paths import ROOT
from tests.support.releases import source_of

pytestmark = pytest.mark.long

PROGRAM = ROOT / "tests/support/programs/pickling_program.py"


@pytest.fixture(scope="module", params=RELEASES[RELEASES.index(RELEASE_0_4) :])
def folder(request, cluster, tmp_path_factory):
    """Where a release has left its pickle. Keys and models are named after this folder."""
    folder = tmp_path_factory.mktemp(f"pickled-{request.param}-")
    prefix = running_from(source_of(request.param, folder / "source"))
    subprocess.run([*prefix, sys.executable, PROGRAM, cluster.url, folder], check=True)
    return folder


@pytest.fixture
def old(folder):
    objects = SimpleNamespace(**pickle.loads((folder / "objects.pickle").read_bytes()))
    with objects.client:
        yield objects


def test_a_client_and_its_results(old, folder):
    key = f"{folder.name}:key"
    assert old.entry == old.client.get_entry(key)
    assert old.page.keys == [key]
    assert (old.event.key, old.event.value) == (key, "value")
    assert old.error.current == old.entry.version
    assert old.files.cat(f"{folder.name}/file") == b"1"
    assert old.ring.order(key) == kvstore.HashRing(["n1", "n2"]).order(key)


def test_a_mapping(old):
    assert old.mapping["key"] == "value"
    assert dict(old.mapping.items()) == {"key": "value"}


def test_a_registry(old, folder):
    copy = old.registry.download(folder.name, old.revision.number)
    assert copy.is_relative_to(folder / "cache")
    assert (copy / "weights").read_bytes() == b"1"
    assert old.registry.publish(folder.name, {"weights": b"2"}).number > old.revision.number
    assert old.registry.clean() == []


async def test_an_asyncio_registry(old, folder):
    async with old.async_client:
        copy = await old.async_registry.download(folder.name, old.revision.number)
    assert copy.is_relative_to(folder / "async-cache")


def test_a_rate_limit_and_a_live_copy(old):
    assert old.allowance.allowed
    assert old.rate_limit.allow()
    with old.live_copy as copy:
        assert list(copy.values()) == ["value"]


def test_what_can_be_pickled_since_0_5(old, folder):
    if RELEASE_0_4 in folder.name:
        pytest.skip("release 0.4 cannot pickle these objects")
    with pytest.raises(kvstore.WrongType):
        old.typed_mapping["key"]
    for recipe in (old.lock, old.lease, old.election, old.semaphore, old.announcement):
        with recipe:
            assert recipe.is_held
    old.queue.put("job")
    with old.queue.take() as job:
        assert job.value == "job"
