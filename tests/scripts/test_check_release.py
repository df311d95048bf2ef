"""`make check-release` goes on after a failure, and passes only if every part ran and passed."""

import pytest

from scripts.check_release import Need, Part, check, only_known_failures

GOOD = Part("help")


@pytest.mark.parametrize(
    ("part", "result"),
    [
        (GOOD, "passed"),
        (Part("no-such-target"), "FAILED"),
        (Part("help", is_good=only_known_failures), "FAILED"),
        (Part("help", Need("a tape drive", lambda: False)), "not run: needs a tape drive"),
    ],
)
def test_each_part_has_its_row(part, result, tmp_path, capsys):
    assert check({"first": part, "second": GOOD}, tmp_path) == (result == "passed")
    _, first, second = capsys.readouterr().out.splitlines()
    assert result in first
    assert "passed" in second
    assert "make check-release" in (tmp_path / "second.log").read_text()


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
