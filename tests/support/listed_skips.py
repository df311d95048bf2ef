"""A pytest plugin for checks: a skipped test fails the run, unless its reason is listed here."""

import pytest

LISTED = {
    "`make check PARTS=redis-jobs` runs this",
    "it needs Python 3.15",  # `.ci/newest` runs these
}


@pytest.hookimpl(trylast=True)  # after `--passed` has accepted a run without tests
def pytest_sessionfinish(session):
    terminal = session.config.pluginmanager.get_plugin("terminalreporter")
    if unlisted(terminal):
        session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED


def pytest_terminal_summary(terminalreporter):
    if skips := unlisted(terminalreporter):
        terminalreporter.section(f"FAILED: skips that {__name__} does not list", red=True)
        for test, reason in skips.items():
            terminalreporter.line(f"{test}: {reason}")


def unlisted(terminal):
    """Return the tests and files that were skipped for another reason, each with that reason."""
    reasons = {
        report.nodeid: report.longrepr[2].removeprefix("Skipped: ")
        for report in terminal.stats.get("skipped", ())
    }
    return {test: reason for test, reason in reasons.items() if reason not in LISTED}
