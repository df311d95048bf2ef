"""`kvstore.history` and its command, and commands that read a point."""

import json
import pickle
import random
from collections import Counter
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import pairwise

import pytest

import kvstore
from kvstore.backup import key_states
from kvstore.backup.formats.deltas import Delta
from kvstore.cli.backups import history as command
from kvstore.cli.files import dump
from kvstore.cluster.records import encode_record
from kvstore.errors import BadRequest, CorruptValue, SetupError
from kvstore.values.codec import check_key, pack_value
from tests.backup.test_history import Points, time_at
from tests.support.cluster_processes import command_here
from tests.support.points import taking_rounds
from tests.support.waiting import WAIT_S

KINDS = ("created", "changed", "deleted", "expired")


def record(value, *, expires_s=0, content_type="", version=0):
    return encode_record(version.to_bytes(20), pack_value(value), content_type, 1_000 * expires_s)


def counts_of(changes):
    return +Counter({kind: getattr(changes, kind) for kind in KINDS})


def opened(path, number, prefix):
    with kvstore.open(path, read_only=True, at=number, timeout=WAIT_S) as db:
        assert db.point == number
        entries = {key: replace(entry, version="") for key, entry in db.scan_entries(prefix)}
        return entries, db.taken_at


def differences(path, last, prefix):
    """Return each point's changed keys with their kinds of change, by opening all points."""
    states = [opened(path, number, prefix) for number in range(1, last + 1)]
    found = {}
    for number, ((old, _), (new, now)) in enumerate(pairwise(states), 2):
        kinds = {
            key: "changed" if key in old else "created" for key in new if old.get(key) != new[key]
        }
        for key in old.keys() - new.keys():
            expires_at = old[key].expires_at
            kinds[key] = "expired" if expires_at and expires_at <= now else "deleted"
        if kinds:
            found[number] = kinds
    return found


def write_random_points(folder, chance, count):
    keys = [b"o", b"p", b"p:", b"p:1", b"p:10", b"p:2", b"p:\xff", b"p;"]
    state = {b"z": record(0)}
    second = 100
    used = set()  # a base is named after its time
    for number in range(1, count + 1):
        second += chance.choice([1, 2, 3, 5, -7])
        while second in used:
            second += 1
        used.add(second)
        rows = {}
        for key in chance.sample(keys, chance.randrange(4)):
            expires_s = chance.choice([0, 0, second // 4 * 4, second // 4 * 4 + 4, second + 9])
            value = record(
                chance.choice([b"a", b"b"]),
                expires_s=expires_s,
                content_type=chance.choice(["", "", "text/plain"]),
                version=number,
            )
            rows[key] = chance.choice([value, value, b""])
        state = {key: value for key, value in (state | rows).items() if value}
        base = [[row] for row in sorted(state.items())]
        match "chain" if number == 1 else chance.choice(["chain", "base", "slot", *["rows"] * 4]):
            case "chain":
                folder.add(second, starts=True, base=base)
            case "base":
                folder.add(second, Delta(rows={0: rows}), base=base)
            case "slot":
                folder.add(second, Delta(rows={0: state}, whole_slots=[0]))
            case "rows":
                folder.add(second, Delta(rows={0: rows}))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
def test_counts_and_names_equal_the_differences_between_opened_points(tmp_path, seed):
    chance = random.Random(seed)
    write_random_points(Points(tmp_path), chance, 30)
    expected = differences(tmp_path, 30, "p:")
    found = [*kvstore.history(tmp_path, prefix="p:")]
    assert {each.point: counts_of(each) for each in found} == {
        point: Counter(kinds.values()) for point, kinds in expected.items()
    }
    named = [*kvstore.history(tmp_path, prefix="p:", keys=True)]
    assert [(each.point, each.key, each.change, counts_of(each)) for each in named] == [
        (point, key, kinds[key], {kinds[key]: 1})
        for point, kinds in expected.items()
        for key in sorted(kinds, key=check_key)
    ]
    assert all(each.before == each.point - 1 for each in found)

    since, until = sorted(chance.sample(range(1, 31), 2))
    part = kvstore.history(tmp_path, prefix="p:", since=since, until=until)
    assert [*part] == [each for each in found if since <= each.point <= until]
    part = kvstore.history(tmp_path, prefix="p:", keys=True, since=since, until=until)
    assert [*part] == [each for each in named if since <= each.point <= until]

    values = {each.point: each.entry for each in kvstore.history(tmp_path, "p:1")}
    entry = None
    for number in range(1, 31):
        previous = entry
        entry = opened(tmp_path, number, "p:1")[0].get("p:1")
        assert (number in values) == (entry != previous)
        if number in values:
            assert entry == (values[number] and replace(values[number], version=""))


@pytest.mark.long
def test_counts_of_a_real_backup_with_large_values_and_a_restart(tmp_path):
    place = tmp_path / "points"
    url = f"kv+file://{tmp_path / 'store'}?durability=os"
    with kvstore.open(tmp_path / "store", shared=True, durability="os", timeout=WAIT_S) as db:
        db.put_many({f"p:{n}": n for n in range(20)} | {"p:large": bytes(1_100_000)})
        with taking_rounds(url, place) as rounds:
            rounds.take()
            with db.open("p:large", "ab") as file:
                file.write(b"tail")
            db.put_many({"p:1": 1, "p:2": "other", "q": 1})
            rounds.take()
        db.delete_many([f"p:{n}" for n in range(5, 15)])
        with taking_rounds(url, place) as rounds:
            rounds.take()
            db.put("p:large", b"x" * 1_100_004)
            rounds.take()
    found = [(each.gap, counts_of(each)) for each in kvstore.history(place, prefix="")]
    assert found == [
        (False, {"changed": 2, "created": 1}),
        (True, {"deleted": 10}),
        (False, {"changed": 1}),
    ]
    sizes = [each.entry.value.size for each in kvstore.history(place, "p:large")]
    assert sizes == [1_100_000, 1_100_004, 1_100_004]


@pytest.fixture
def folder(tmp_path):
    """Points 1 to 6 at the seconds 10 to 60, with bases at 1 and 4. The key `k` has the number."""
    points = Points(tmp_path)
    for number in range(1, 7):
        row = b"k", record(number)
        base = [[row]] if number in (1, 4) else None
        points.add(10 * number, Delta(rows={0: dict([row])}), base=base)
    return points


def run(*words):
    return command_here(*map(str, words))


def listed(path, *words):
    done = run("history", path, "--prefix", "k", "-o", "name", *words)
    return done.returncode, [*map(int, done.stdout.split())], done.stderr


def test_a_key_that_returns_with_an_old_record_expires_once(tmp_path):
    folder = Points(tmp_path)
    folder.add(1, base=[[(b"k", record(1, expires_s=5))]])
    folder.add(2, Delta(rows={0: {b"k": record(2, expires_s=6)}}))
    folder.add(9, Delta(rows={0: {b"k": record(1, expires_s=5)}}))
    assert [each.expired for each in kvstore.history(tmp_path, prefix="k")] == [0, 1]


@pytest.mark.parametrize(
    ("period", "points"),
    [
        ({"since": time_at(30), "until": time_at(50)}, [3, 4, 5]),
        ({"since": time_at(31), "until": time_at(49)}, [4]),
        ({"since": time_at(1), "until": 2}, [2]),
        ({"since": timedelta(hours=1)}, []),
        ({"until": time_at(5)}, []),
        ({"since": 6, "until": 99}, [6]),
    ],
)
def test_a_period_includes_both_ends(folder, tmp_path, period, points):
    assert [each.point for each in kvstore.history(tmp_path, prefix="", **period)] == points


@pytest.mark.parametrize(
    ("period", "text"),
    [({"since": time_at(1)}, "begins with point 1"), ({"since": 7}, "ends with")],
)
def test_a_period_outside_the_backup_gets_a_warning(folder, tmp_path, caplog, period, text):
    [*kvstore.history(tmp_path, "k", **period)]
    assert text in caplog.text


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ({"key": "k", "keys": True}, "requires a prefix"),
        ({}, "either a key or a prefix"),
        ({"key": "k", "prefix": "k"}, "either a key or a prefix"),
        ({"key": "k", "since": datetime.fromisoformat("2026-01-01")}, "with a zone"),
        ({"key": "k", "since": timedelta(hours=-1)}, "in the future"),
        ({"key": "k", "until": 1_798_639_500}, "Unix time"),
        ({"key": "k", "since": 5, "until": 2}, "ends before it begins"),
    ],
)
def test_invalid_arguments_are_refused(folder, tmp_path, arguments, reason):
    with pytest.raises(BadRequest, match=reason):
        next(kvstore.history(tmp_path, **arguments))


def test_too_many_keys_need_a_longer_prefix(tmp_path, monkeypatch):
    monkeypatch.setattr(key_states, "KEYS_MAX", 1)
    Points(tmp_path).add(1, base=[[(b"a", record(1)), (b"b", record(1))]])
    assert [*kvstore.history(tmp_path, prefix="a")] == []
    with pytest.raises(BadRequest, match="longer prefix"):
        next(kvstore.history(tmp_path, prefix=""))


def test_a_missing_delta_is_reported_if_the_period_needs_it(folder, tmp_path):
    folder.remove(folder.deltas[2])
    with pytest.raises(CorruptValue, match="is missing"):
        next(kvstore.history(tmp_path, "k"))
    status, points, errors = listed(tmp_path)
    assert (status, points) == (2, [4, 5, 6])
    assert "the delta before point 3" in errors
    assert listed(tmp_path, "--until", 3)[:2] == (2, [])
    assert listed(tmp_path, "--since", 5) == (0, [5, 6], "")


def test_a_base_replaces_its_missing_delta(folder, tmp_path):
    folder.remove(folder.deltas[4])
    assert listed(tmp_path) == (0, [2, 3, 4, 5, 6], "")


@pytest.mark.parametrize("number", [3, 4])
def test_a_damaged_delta_stops_the_list_and_says_how_to_continue(folder, tmp_path, number):
    (tmp_path / folder.deltas[number]).write_bytes(b"damaged")
    status, points, errors = listed(tmp_path)
    assert (status, points) == (3, [*range(2, number)])
    assert errors.endswith("--since 5\n")
    assert listed(tmp_path, "--since", 5) == (0, [5, 6], "")


def test_pruning_during_a_run_is_not_taken_for_damage(folder, tmp_path):
    folder.add(70, base=[[(b"k", record(6))]])
    changes = kvstore.history(tmp_path, prefix="k")
    assert next(changes).point == 2
    folder.prune(keep_s=15)
    with pytest.raises(SetupError, match=r"before 4 have expired.*--since 5"):
        next(changes)


def test_the_tables_cannot_control_a_terminal(tmp_path):
    folder = Points(tmp_path)
    folder.add(10, base=[[(b"k", record("\x1b[2J\x9b\n", expires_s=90))]])
    folder.add(20, starts=True, base=[[(b"z", record(0))]])
    assert run("history", tmp_path, "k").stdout.splitlines() == [
        "POINT    TIME                      BEFORE   GAP  CHANGE   EXPIRES-AT                VALUE",
        "1        1970-01-01T00:00:10.000Z  -        -    existed  1970-01-01T00:01:30.000Z  "
        r"\x1b[2J\x9b\n",
        "2        1970-01-01T00:00:20.000Z  1        gap  deleted  -                         -",
    ]
    assert run("history", tmp_path, "--prefix", "k").stdout.splitlines() == [
        "POINT    TIME                      BEFORE   GAP  CREATED  CHANGED  DELETED  EXPIRED",
        "2        1970-01-01T00:00:20.000Z  1        gap  0        0        1        0",
    ]
    nothing = run("history", tmp_path, "\x1b")
    assert (nothing.returncode, nothing.stdout) == (1, "")
    assert r"'\x1b'" in nothing.stderr


def test_odd_keys_take_one_row_and_are_written_as_in_a_scan(tmp_path):
    folder = Points(tmp_path)
    folder.add(10, base=[[(b"z", record(0))]])
    folder.add(20, Delta(rows={0: dict.fromkeys([b"k\xe4", b"k ", b"k\r\n\x1b"], record(1))}))
    words = "history", tmp_path, "--prefix", "k", "--keys"
    assert run(*words).stdout.splitlines() == [
        "POINT    TIME                      BEFORE   GAP  CHANGE   KEY",
        r"2        1970-01-01T00:00:20.000Z  1        -    created  k\r\n\x1b",
        "2        1970-01-01T00:00:20.000Z  1        -    created  k ",
        r"2        1970-01-01T00:00:20.000Z  1        -    created  b'k\xe4'",
    ]
    named, scanned = (
        [json.loads(line)["key"] for line in run(*each, "-o", "json").stdout.splitlines()]
        for each in (words, ("scan", "k", "--backup", tmp_path))
    )
    assert len(named) == 3
    assert named == scanned


def test_keys_are_printed_before_later_points_are_read(folder, tmp_path):
    (tmp_path / folder.deltas[3]).write_bytes(b"damaged")
    done = run("history", tmp_path, "--prefix", "", "--keys", "-o", "name")
    assert (done.returncode, done.stdout) == (3, "k\n")
    assert "--keys requires --prefix" in run("history", tmp_path, "k", "--keys").stderr


def test_a_long_run_shows_progress(folder, tmp_path, monkeypatch):
    monkeypatch.setattr(command, "PROGRESS_EVERY_S", 0)
    assert listed(tmp_path)[2].endswith("reading points: 83%\nreading points: 100%\n")


def test_commands_read_the_point_before_a_change(folder, tmp_path):
    lines = run("history", tmp_path, "k", "--since", "latest", "-o", "json").stdout.splitlines()
    first, last = map(json.loads, lines)
    assert (first["change"], first["value"], last["value"]) == ("existed", 5, 6)
    for words, output in [
        (["get", "k"], "5\n"),
        (["scan", "-o", "json"], '{"key":"k","value":5}\n'),
        (["dump", "-"], '{"key":"k","value":5}\n'),
    ]:
        done = run(*words, "--backup", tmp_path, "--at", last["before"])
        assert (done.stdout, done.stderr) == (output, f"reading point 5 ({first['time']})\n")
        refused = run(*words, "--at", 5, "--url", "kv+file:///no/such")
        assert (refused.returncode, "--at needs --backup" in refused.stderr) == (2, True)
    assert run("get", "k", "--backup", tmp_path).stdout == "6\n"


@pytest.mark.parametrize(("second_run", "resumes"), [(1, True), (2, False)])
def test_a_dump_resumes_only_into_the_same_point(tmp_path, monkeypatch, second_run, resumes):
    def interrupt(*_):
        raise KeyboardInterrupt

    def dump_point(number):
        return run("dump", tmp_path / "keys.jsonl", "--backup", tmp_path, "--at", number)

    folder = Points(tmp_path)
    for number in (1, 2):
        folder.add(number, base=[[(b"k%d" % n, record(number)) for n in range(9)]])
    monkeypatch.setattr(dump, "PAGE_KEYS", 2)
    with monkeypatch.context() as patch:
        patch.setattr("kvstore.cli.progress.Bar.advance", interrupt)
        assert "to resume" in dump_point(1).stderr
    assert ("continuing" in dump_point(second_run).stderr) == resumes
    assert (tmp_path / "keys.jsonl").read_text().count(f'"value":{second_run}') == 9


def test_a_result_can_be_pickled():
    changes = kvstore.PointChanges(point=2, time=None, before=1, gap=False, key="a", deleted=3)
    assert pickle.loads(pickle.dumps(changes)) == changes
