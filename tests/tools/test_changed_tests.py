"""`make test-changed` selects the tests of a file's package, and those that use the file."""

import pytest

from tests.tools import changed_tests

SOURCES = {
    "tests/conftest.py": "",
    "tests/client/conftest.py": "",
    "tests/client/test_sync.py": "from kvstore.keys import join",
    "tests/cluster/test_reads.py": "",
    "tests/http/test_keys.py": "from tests.support.harness import serving",
    "tests/node/test_router.py": "from kvstore.client import (\n    core,\n    retry,\n)",
    "tests/process/test_backup_page.py": 'commands("operate/backup.md")',
    "tests/process/monitoring/test_dashboard.py": "",
    "tests/process/models/test_torch.py": 'PROGRAMS / "job.py"',
    "tests/support/harness.py": "from kvstore.cluster.limits import KEY_BYTES_MAX",
    "tests/embedded/test_store.py": "",
    "tests/test_manual.py": "",
    "tests/test_keys.py": "",
}


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ("kvstore/client/retry.py", ["client/test_sync.py", "node/test_router.py"]),
        ("kvstore/client/watch/session.py", ["client/test_sync.py"]),
        ("kvstore/keys.py", ["client/test_sync.py", "test_keys.py"]),
        ("kvstore/embedded/thread.py", ["embedded/test_store.py"]),
        ("kvstore/http/ui/app.js", ["http/test_keys.py", "process/monitoring/test_dashboard.py"]),
        ("tests/client/answers/get.txt", ["client/test_sync.py"]),
        ("cluster/limits.py", ["cluster/test_reads.py", "http/test_keys.py"]),
        ("docs/operate/backup.md", ["process/test_backup_page.py", "test_manual.py"]),
        ("tests/support/harness.py", ["http/test_keys.py"]),
        ("tests/support/programs/job.py", ["process/models/test_torch.py"]),
        ("tests/client/conftest.py", ["client/test_sync.py"]),
        ("tests/test_keys.py", ["test_keys.py"]),
        ("tests/test_deleted.py", []),
        ("LICENSE", []),
    ],
)
def test_a_change_selects_its_tests(changed, expected):
    selected = changed_tests.tests_of([changed], SOURCES)
    assert [name.removeprefix("tests/") for name in selected] == expected


def test_it_says_when_a_change_selects_no_test(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(changed_tests, "ROOT", tmp_path)
    monkeypatch.setattr(changed_tests, "changed_files", lambda _: ["kvstore/common/names.py"])
    monkeypatch.setattr("sys.argv", ["changed_tests", "HEAD"])
    with pytest.raises(SystemExit):
        changed_tests.main()
    assert "nothing was tested" in capsys.readouterr().out


def test_without_git_it_says_what_to_run(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit, match="git is not installed: run `make test`"):
        changed_tests.changed_files("HEAD")
