"""Listings of fsspec find what its own file system in memory finds, and skip the rest."""

from random import Random

import pytest
from fsspec.implementations.memory import MemoryFileSystem

from kvstore.cluster.limits import KEY_BYTES_MAX
from kvstore.cluster.operations import Code, Failed, Page
from kvstore.errors import SlotsMissing
from kvstore.filesystem import KVFileSystem
from tests.support.node_harness import SLOT_COUNT
from tests.test_filesystem import url  # noqa: F401 - a fixture

FOLDERS = ["a", "a.b", "a0", "ab", "b", "é", "\U0010ffff", "{t}"]
"""Names that sort just before and just behind the slash, and the last of all."""
FILES = ["a.x", "a-", "a1", "b.x", "é.x", "0"]
PATTERNS = ["*", "*", "a*", "*.x", "?", "a?", "[ab]*", "[!a]*", "é*", "**", "{t}*", "a", "b", "b.x"]


@pytest.fixture
def fs(url):  # noqa: F811
    files = KVFileSystem(cluster=url, skip_instance_cache=True)
    yield files
    files.client.close()


def store(fs, content):
    """Write fewer keys at a time than a slot's key log has, so that any retry is safe."""
    pairs = list(content.items())
    for at in range(0, len(pairs), 200):
        fs.client.put_many(dict(pairs[at : at + 200]))


def outcome(files, method, path, **options):
    """Return what a call finds, in a form that is the same for all file systems."""
    try:
        found = getattr(files, method)(path, **options)
    except FileNotFoundError:
        return None
    if method == "walk":
        return sorted((top.lstrip("/"), sorted(dirs), sorted(names)) for top, dirs, names in found)
    if isinstance(found, bool):
        return found
    rows = [found] if method == "info" else found if method == "ls" else found.values()
    return sorted((row["name"].lstrip("/"), row["type"], row["size"]) for row in rows)


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 6))]
)
@pytest.mark.long
def test_listings_are_those_of_a_file_system_in_memory(fs, monkeypatch, seed):
    def some_folder():
        return "/".join([top, *rng.choices(FOLDERS, k=rng.randrange(4))])

    monkeypatch.setattr(MemoryFileSystem, "store", {})
    monkeypatch.setattr(MemoryFileSystem, "pseudo_dirs", [""])
    rng, memory = Random(seed), MemoryFileSystem(skip_instance_cache=True)
    top = f"{seed}/{{one slot}}" if seed % 3 else f"{seed}/all"
    content = {
        f"{some_folder()}/{rng.choice(FILES)}": bytes(rng.randrange(9))
        for _ in range(rng.choice([5, 100, 400]))
    }
    content |= {f"{top}/a/many/{number}": b"" for number in range(100)}
    memory.pipe(content)
    store(fs, content)
    no_files = [f"{top}/a//x", f"{top}/a/x/", f"{top}/odd//x", f"{top}/a/".encode() + b"\xff\xff"]
    fs.client.put_many(dict.fromkeys(no_files, b"") | {f"{top}/number": 1})
    for _ in range(30):
        path, depth = some_folder(), rng.choice([None, 1, 2, 3])
        pattern = "/".join([top, *rng.choices(PATTERNS, k=rng.randint(1, 4))])
        pattern += rng.choice(["", "", "/"])
        for method, argument, options in (
            ("ls", path, {"detail": True}),
            ("find", path, {"detail": True, "maxdepth": depth, "withdirs": rng.random() < 0.5}),
            ("walk", path, {"maxdepth": rng.choice([1, 2])}),
            ("glob", pattern, {"detail": True, "maxdepth": depth}),
            (rng.choice(["exists", "isdir", "info"]), rng.choice([path, f"{path}/a.x"]), {}),
        ):
            wanted = outcome(memory, method, argument, **options)
            assert outcome(fs, method, argument, **options) == wanted, (method, argument, options)


def watch_pages(fs, monkeypatch, change):
    """Pass the outcomes of all requests through a function."""
    core = fs.client._core
    execute = core.execute

    def changed(*arguments, **options):
        return change((yield from execute(*arguments, **options)))

    monkeypatch.setattr(core, "execute", changed)
    monkeypatch.setattr(core, "first_attempt", lambda *_: None)  # it bypasses `execute`


@pytest.mark.parametrize("top", ["big/{one slot}", "big/all"])
@pytest.mark.long
def test_a_listing_does_not_grow_with_the_folders_that_it_skips(fs, monkeypatch, top):
    def count(outcomes):
        keys.extend(key for page in outcomes if type(page) is Page for key in page.keys)
        return outcomes

    keys, slots = [], 1 if "{" in top else SLOT_COUNT
    fs.pipe({f"{top}/README.md": b"", f"{top}/images/meta.json": b""})
    names = [f"{top}/images/{start}{n}.jpg" for start in "az" for n in range(130 * slots)]
    store(fs, dict.fromkeys(names, b""))
    watch_pages(fs, monkeypatch, count)
    for call, entries in (
        (lambda: fs.ls(top), 2),
        (lambda: fs.glob(f"{top}/*.md"), 1),
        (lambda: fs.glob(f"{top}/*/meta.json"), 1),
        (lambda: fs.glob(f"{top}/images/m*"), 1),
        (lambda: fs.glob(f"{top}/[a-h]*/**"), 0),
        (lambda: fs.find(top, maxdepth=1), 1),
        (lambda: list(fs.walk(top, maxdepth=1)), 1),
        (lambda: [fs.info(f"{top}/images")], 1),
    ):
        keys.clear()
        assert len(call()) == entries
        assert len(keys) <= len(names) / 10


def test_the_longest_names_are_listed(fs):
    folder = "top/{t}/".ljust(KEY_BYTES_MAX - 2, "x")
    fs.client.put_many({f"{folder}/{n}": b"" for n in "0123456789"} | {"top/{t}/z": b""})
    assert fs.ls("top/{t}", detail=False) == [folder, "top/{t}/z"]
    assert fs.glob(f"top/*/{'y' * KEY_BYTES_MAX}") == fs.glob(f"{folder}/long*") == []


def test_a_listing_raises_if_a_slot_does_not_answer(fs, monkeypatch):
    fs.pipe("flat/1", b"")
    watch_pages(fs, monkeypatch, lambda found: [*found[:-1], Failed(Code.UNAVAILABLE, "no quorum")])
    with pytest.raises(SlotsMissing):
        fs.ls("flat")


def test_ls_receives_one_key_of_each_folder(fs, monkeypatch):
    def count(outcomes):
        keys.extend(key for page in outcomes for key in page.keys)
        return outcomes

    keys = []
    store(fs, {f"few/{number % 3}/{number}": b"" for number in range(150)})
    watch_pages(fs, monkeypatch, count)
    assert fs.ls("few", detail=False) == ["few/0", "few/1", "few/2"]
    assert 3 <= len(keys) <= 3 * len(set(fs.client._core.table.primaries))


def test_keys_that_are_no_paths_neither_make_nor_hide_a_folder(fs):
    names = ["a/1", "b/", "b/1", "c//1", "d/1"]
    store(fs, {f"{{odd}}/{name}": b"" for name in names})
    assert fs.ls("{odd}", detail=False) == ["{odd}/a", "{odd}/b", "{odd}/d"]
