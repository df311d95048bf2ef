"""The benchmark of all features."""

from tests.bench.features.measuring import measure
from tests.bench.features.report import PUBLISHED, full_table
from tests.bench.features.rows import SUBJECTS
from tests.bench.features.rows.keys import KEYS
from tests.bench.features.stores import SQLITE
from tests.bench.features.subject import Subject


def measured(subject, directory, only=""):
    failures = []
    options = {"only": only, "growth": 2, "seconds": 0, "on_failure": failures.append}
    return measure(subject, directory, **options), failures


def test_rows_are_measured_at_two_sizes_beside_their_alternative(tmp_path):
    results, failures = measured(KEYS, tmp_path, "(get {} bytes|transaction).*(embedded|sqlite3)")
    assert failures == []
    lines = [line.split(" | ") for line in full_table(results).splitlines()[2:]]
    assert [(line[0], line[1], line[5]) for line in lines] == [
        ("| get 100 / 200 bytes", "embedded", "sqlite3"),
        ("| transaction on 2 / 4 keys", "embedded", "sqlite3"),
    ]


def test_a_row_with_a_wrong_or_unchecked_result_gets_no_figure(tmp_path):
    subject = Subject("broken")
    subject.row("wrong", 0, SQLITE)(lambda db, t: t.expect(t.time(lambda: db.get("key")), "value"))
    subject.row("unchecked", 0, SQLITE)(lambda db, t: t.time(lambda: db.get("key")))
    results, failures = measured(subject, tmp_path)
    assert [result.costs for result in results] == [{}, {}]
    assert [failure.partition(":")[0] for failure in failures] == ["wrong", "unchecked"]


def test_the_manual_shows_features_at_sizes_that_are_measured():
    smalls = {each.title: each.small for subject in SUBJECTS for each in subject.features}
    for title, size in PUBLISHED.items():
        assert size in (smalls[title], 100 * smalls[title])
