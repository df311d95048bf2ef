"""Programs and pickles of earlier releases do not notice that modules have moved."""

import pickle
import pkgutil
import subprocess
import sys
from importlib import import_module
from unittest.mock import patch

import pytest

import kvstore
from kvstore.errors import SetupError
from kvstore.moved_modules import MOVED
from scripts.common.earlier_release import RELEASE_0_4, RELEASES, unpack
from scripts.compatibility.public import exports
from tests.support.paths import ROOT

NEED_LIBRARIES = ("kvstore.mlflow_artifacts", "kvstore.torch.")


def modules_in(tree):
    files = [*(tree / "kvstore").rglob("*.py"), *(tree / "kvstore/cluster").rglob("*.py")]
    paths = [".".join(file.relative_to(tree).with_suffix("").parts) for file in files]
    return {path.removesuffix(".__init__") for path in paths}


@pytest.mark.long
@pytest.mark.parametrize("release", RELEASES[RELEASES.index(RELEASE_0_4) + 1 :])
def test_every_released_module_imports_with_its_exports(release, tmp_path):
    try:
        tree = unpack(release, tmp_path, "kvstore", "cluster")
    except SetupError as error:  # the history lacks it
        pytest.skip(str(error))
    released, present = modules_in(tree), modules_in(ROOT)
    assert {"kvstore.client", "kvstore.cluster.limits"} <= released
    for name in sorted(released):
        if name.startswith(NEED_LIBRARIES):
            assert name in present
            continue
        module = import_module(name)
        assert [each for each in exports(tree, name) if not hasattr(module, each)] == [], name


@pytest.mark.long
def test_both_paths_give_the_same_module():
    for old, new in MOVED.items():
        module = import_module(f"kvstore.{old}")
        assert module is import_module(f"kvstore.{new}")
        assert module.__spec__.name == f"kvstore.{new}"


def test_an_old_path_works_as_an_attribute_and_in_a_patch():
    from kvstore.common import units

    assert kvstore.units is units
    with patch("kvstore.units.human_bytes") as replaced:
        assert units.human_bytes is replaced


@pytest.mark.parametrize(
    "path",
    [
        "client.scanning:Walk",
        "embedded:EmbeddedTransport",
        "embedded.store:EmbeddedLinks",
        "embedded.store:offload",
        "node.views.diagnosis:join_names",
        "serving.gateway:Gateway",
        "serving.replica:Replica",
        "serving.run:run_replica",
        "storage.rocksdb:RocksCursor",
        "system:after_fork_in_child",
        "system:usable_cpus",
        "values:pack_value",
    ],
)
def test_a_module_that_was_split_keeps_its_names(path):
    assert callable(pkgutil.resolve_name(f"kvstore.{path}"))


def test_unknown_names_are_still_errors():
    with pytest.raises(ModuleNotFoundError):
        import_module("kvstore.typed.nothing")
    assert not hasattr(import_module("kvstore.system"), "nothing")


@pytest.mark.parametrize(
    "path",
    [
        "client.ranges:RangeUnsupported",
        "client.scanning:ScanPage",
        "embedded:open",
        "embedded_async:open_async",
        "shared_directory:SharedAddress",
        "recipes.caching:cached",
        "recipes.caching:CachedFunction",
        # cloudpickle stores these with a cached function.
        "recipes.cache_keys:Keys",
        "recipes.cache_results:Results",
        "recipes.caching:_InThreads",
        "recipes.caching:_Calls",  # also in the cache keys of a function that captures a cached one
    ],
)
def test_pickles_have_the_names_that_release_0_6_knows(path):
    module, name = f"kvstore.{path}".split(":")
    pickled = pickle.dumps(getattr(import_module(module), name), protocol=0)
    assert pickled.startswith(f"c{module}\n{name}\n".encode())


def test_nothing_is_imported_in_advance():
    script = """
import sys, kvstore
imported = [name for name, module in sys.modules.items() if module]  # None blocks an import
assert [name for name in imported if name.startswith("kvstore.")] == []
import kvstore.embedded_owner
from kvstore.system import forks
assert not {"asyncio", "kvstore.client"} & set(sys.modules)
"""
    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.long
def test_threads_can_import_an_old_path_at_the_same_time():
    script = """
from concurrent.futures import ThreadPoolExecutor
import kvstore

def load(_):
    from kvstore.embedded_thread import LoopThread
    return LoopThread

assert len(set(ThreadPoolExecutor(16).map(load, range(16)))) == 1
"""
    subprocess.run([sys.executable, "-c", script], check=True)
