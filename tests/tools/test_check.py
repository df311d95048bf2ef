"""`make check` goes on after a failure, and passes only if every part ran and passed."""

import pytest

from tests.tools.check import Need, Part, check, only_known_failures

GOOD = Part("echo")


@pytest.mark.parametrize(
    ("part", "result"),
    [
        (GOOD, "passed"),
        (Part("false"), "FAILED"),
        (Part("echo", is_good=only_known_failures), "FAILED"),
        (Part("echo", Need("a tape drive", lambda: False)), "not run: needs a tape drive"),
    ],
)
def test_each_part_has_its_row(part, result, tmp_path, capsys):
    assert check({"first": part, "second": GOOD}, ["two  words"], tmp_path) == (result == "passed")
    _, first, second = capsys.readouterr().out.splitlines()
    assert result in first
    assert "passed" in second
    assert (tmp_path / "second.log").read_text() == "$ echo 'two  words'\ntwo  words\n"


@pytest.mark.parametrize(
    ("counts", "is_good"),
    [
        ("5 failed, 384 passed in 900s (0:15:00)", True),
        ("OK (skipped=3)", True),
        ("6 failed, 383 passed in 9s", False),
        ("5 failed, 383 passed, 1 error in 9s", False),
        ("FAILED (failures=1)", False),
        ("did not run", False),
    ],
)
def test_suites_of_redis_may_have_only_their_known_failures(counts, is_good):
    assert only_known_failures(f"celery==5.7.0        {counts} (var/a b/celery.log)\n") == is_good
