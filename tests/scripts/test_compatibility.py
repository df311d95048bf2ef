"""The check of compatibility notices planted breaks, and lets additions pass."""

import copy
import importlib.util
import sys
import textwrap

import click
import pytest

from kvstore.errors import SetupError
from kvstore.http.openapi import document
from scripts.common.earlier_release import CHECKOUT, unpack
from scripts.compatibility.commands import record_command
from scripts.compatibility.comparison import breaks
from scripts.compatibility.interface import record_of
from scripts.compatibility.old_tests import is_duplicate, run_tests
from scripts.compatibility.pruning import Pruner
from scripts.compatibility.public import public_paths
from scripts.compatibility.python_names import record_names
from scripts.compatibility.routes import record_gateway_routes, record_node_routes
from scripts.compatibility.stored_keys import record_stored_keys

MODULE = """
from __future__ import annotations
from contextlib import contextmanager
from typing import TYPE_CHECKING, Literal, overload
if TYPE_CHECKING:
    from collections.abc import Awaitable, Coroutine, Iterable, Iterator

class Error(Exception): ...
class Late(Error, TimeoutError): ...

class Store:
    def __init__(self, url):
        self.url = url
    def __len__(self): ...
    def put(self, key: str | bytes, value, ttl=None, *, timeout: float = 5.0): ...
    def delete(self, keys: list[str]): ...
    async def get(self, key) -> bytes: ...
    @contextmanager
    def locked(self) -> Iterator[None]: ...
    @overload
    def open(self, mode: Literal["r"]): ...
    @overload
    def open(self, mode: Literal["w", "x"], size=0): ...
    def open(self, mode, **options): ...
"""
GET = "async def get(self, key) -> bytes"


@pytest.fixture
def breaks_after(tmp_path, monkeypatch):
    """Return the breaks that a replacement in `MODULE` causes."""

    def record(name, source):
        path = tmp_path / f"{name}.py"
        path.write_text(source)
        spec = importlib.util.spec_from_file_location(f"kvstore.{tmp_path.name}_{name}", path)
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, spec.name, module)
        monkeypatch.setitem(sys.modules, "m", module)
        spec.loader.exec_module(module)
        return record_names(["m.Error", "m.Late", "m.Store"])

    def compare(before, after):
        assert before in MODULE
        return breaks(record("old", MODULE), record("new", MODULE.replace(before, after)))

    return compare


@pytest.mark.parametrize(
    ("before", "after", "line"),
    [
        ("class Store", "class Shop", "m.Store: is gone"),
        ("def put", "def set", "m.Store.put: is gone"),
        ("self.url", "self._url", "m.Store.url: is gone"),
        ("__len__", "size", "m.Store.__len__: is gone"),
        ("(self, url)", "(self, url, token)", "m.Store: needs the new argument token"),
        ("Late(Error, ", "Late(", "m.Late: no longer true: it is a subclass of Error"),
        ("timeout:", "deadline:", "m.Store.put: no longer takes the argument timeout"),
        ("ttl=None, *,", "*, ttl=None,", "m.Store.put: ttl is no longer argument 3"),
        ("value, ttl", "value, tag=1, ttl", "m.Store.put: ttl is no longer argument 3"),
        ("get(self, key)", "get(self, key, /)", "m.Store.get: no longer takes the argument key"),
        ("ttl=None", "ttl", "m.Store.put: ttl is now required"),
        ("5.0", "2.5", "m.Store.put: the default of timeout was 5 and is 2.5"),
        ("str | bytes", "str", "m.Store.put: key no longer takes bytes"),
        ('"w", "x"', '"w"', "m.Store.open: mode no longer takes 'x'"),
        (", size=0", "", "m.Store.open: no longer takes the argument size"),
        (
            GET,
            "def get(self, key) -> Awaitable",
            "m.Store.get: its result is no longer a coroutine",
        ),
        ("@contextmanager", "", "m.Store.locked: its result is no longer a context manager"),
    ],
)
def test_a_break_in_python_is_named(breaks_after, before, after, line):
    assert line in breaks_after(before, after)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("def __len__", "def clear(self): ...\n    def __len__"),
        ("ttl=None, *,", "ttl=None, tag=1, *, more=2,"),
        ("ttl=None, *,", "ttl=None,"),
        ("value, ttl", "value=1, ttl"),
        ("list[str]", "Iterable[str]"),
        ('"w", "x"', '"w", "x", "a"'),
        ("Error(Exception)", "Error(OSError)"),
        ("self.url = url", "...\n    @property\n    def url(self): ..."),
        (GET, "def get(self, key) -> Coroutine[None, None, bytes]"),
    ],
)
def test_an_addition_in_python_passes(breaks_after, before, after):
    assert breaks_after(before, after) == []


def test_breaks_of_commands_are_named():
    def record(*parameters, others=()):
        commands = [click.Command("get", params=list(parameters)), *map(click.Command, others)]
        return record_command("kv", click.Group(commands=commands))

    old = record(
        click.Argument(["key"], required=False),
        click.Option(["-o", "--output"], type=click.Choice(["json", "csv"])),
        click.Option(["--url"], envvar="URL"),
        others=["put"],
    )
    new = record(
        click.Argument(["name"]),
        click.Option(["--output"], type=click.Choice(["json", "text"])),
        click.Option(["--url"]),
        click.Option(["--new"]),
        others=["set"],
    )
    assert breaks(old, new) == [
        "kv get: it now needs argument 1",
        "kv get --output: no longer true: it takes csv",
        "kv get --url: no longer true: it is read from $URL",
        "kv get -o: is gone",
        "kv put: is gone",
    ]


def test_breaks_of_a_nodes_routes_are_named():
    changed = copy.deepcopy(document())
    del changed["paths"]["/v1/kv/{key}"]["delete"]
    changed["paths"]["/v1/watch"]["get"]["parameters"] = []
    del changed["components"]["schemas"]["Node"]["properties"]["name"]
    found = breaks(record_node_routes(document()), record_node_routes(changed))
    assert {
        "node: DELETE /v1/kv/{key}: is gone",
        "node: GET /v1/watch: no longer true: it takes the query parameter prefix",
        "node: GET /v1/cluster/node: no longer true: it answers with the field name",
    } <= set(found)


def test_a_renamed_key_of_a_lock_or_a_queue_is_a_break(monkeypatch):
    before = record_stored_keys()
    assert set(before) == {
        "stored key lock:NAME",
        "stored key queue:{NAME}:last",
        "stored key queue:{NAME}:job:<20 digits>",
    }
    monkeypatch.setattr("kvstore.recipes.sync.queue.DIGITS", 21)
    assert breaks(before, record_stored_keys()) == [
        "stored key queue:{NAME}:job:<20 digits>: is gone"
    ]


def test_the_routes_of_the_model_gateway_are_found():
    routes = record_gateway_routes(CHECKOUT / "kvstore")
    assert {"model gateway: POST /v1/chat/completions", "model gateway: rpc Chat"} <= set(routes)


@pytest.mark.long
@pytest.mark.longest
def test_the_release_in_which_open_was_no_coroutine_is_noticed(tmp_path):
    try:
        old, new = (unpack(release, tmp_path / release) for release in ("19ca2bc", "2328b7a"))
    except SetupError as error:
        pytest.skip(str(error))
    paths = public_paths(old)
    assert breaks(record_of(old, paths), record_of(new, paths)) == [
        "kvstore.AsyncClient.open: its result is no longer a coroutine",
        "kvstore.client.AsyncClient.open: its result is no longer a coroutine",
    ]


@pytest.fixture
def release(tmp_path):
    """A small release. Its package must not be imported."""
    files = {
        "README.md": "from kvstore import client",
        "pyproject.toml": "[project.scripts]",
        "cluster/__init__.py": "",
        "scripts/empty.py": "",
        "kvstore/__init__.py": "__all__ = ['connect']\nraise SystemExit",
        "kvstore/client/connect.py": "",
        "tests/harness.py": "from kvstore.node.old import Old\nSIZE = 1\ndef start(): Old()",
        "tests/conftest.py": "from kvstore.node.old import Old\ndef shared(): Old()",
        "tests/test_old.py": """
            import pytest
            from kvstore.client.old import connect, helper
            from kvstore.client import connect as module
            from tests.harness import SIZE, start
            @pytest.fixture
            def node(): start()
            def test_fixture(node): pass
            def test_shared(shared): pass
            @pytest.mark.usefixtures("shared")
            def test_marked(): pass
            def test_import(): helper()
            def test_module(): module.LIMIT
            def test_attribute(): connect()._core
            def test_patch(monkeypatch): monkeypatch.setattr("kvstore.old.LIMIT", 1)
            def test_public(): assert callable(connect) and SIZE
            def test_broken(): assert not SIZE
            def test_passes_the_second_time(cache):
                has_run = cache.get("has_run", False)
                cache.set("has_run", True)
                assert has_run
            def test_skipped(): pytest.skip()
        """,
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(textwrap.dedent(text))
    return tmp_path


@pytest.mark.parametrize(
    ("old", "new", "runs"),
    [("a", "a", False), ("a", "b", True), ("a", None, True), ("ROOT / page", "ROOT / page", True)],
)
def test_ci_runs_old_tests_that_changed_or_read_the_manual(old, new, runs, tmp_path):
    for folder, text in (("old", old), ("new", new)):
        (tmp_path / folder).mkdir()
        if text:
            (tmp_path / folder / "test_a.py").write_text(text)
    assert is_duplicate("test_a.py::test", tmp_path / "old", tmp_path / "new") != runs


@pytest.mark.parametrize(("folder", "runs"), [("process/client", False), ("client", True)])
def test_ci_runs_old_tests_that_left_their_folder(folder, runs, tmp_path):
    for place in (tmp_path / "old/process", tmp_path / "new" / folder):
        place.mkdir(parents=True)
        (place / "test_a.py").write_text("a")
    assert is_duplicate("process/test_a.py", tmp_path / "old", tmp_path / "new") != runs


def test_old_tests_that_use_private_names_are_removed(release):
    removed = Pruner(release).prune(release / "tests/test_old.py")
    tests = {name for name in removed if name.startswith("test_")}
    assert tests == {
        "test_fixture",
        "test_shared",
        "test_marked",
        "test_import",
        "test_module",
        "test_attribute",
        "test_patch",
    }


@pytest.mark.long
def test_old_tests_that_fail_or_are_missing_are_reported(release):
    Pruner(release).prune(release / "tests/test_old.py")
    assert run_tests(release, ["tests"], passed_min=4) == [
        "tests.test_old.test_broken: fails",
        "tests.test_old.test_passes_the_second_time: fails",
        "only 1 tests passed; at least 4 are expected",
    ]


@pytest.mark.long
def test_old_tests_do_not_run_with_another_ringkv(release, monkeypatch, capfd):
    Pruner(release).prune(release / "tests/test_old.py")
    monkeypatch.setattr("scripts.compatibility.old_tests.CHECKOUT", release / "another")
    assert run_tests(release, ["tests"], passed_min=1) == [
        "only 0 tests passed; at least 1 are expected"
    ]
    assert "the tests import" in capfd.readouterr().err
