"""A pytest plugin that prints the time of each test file, fixtures included, the slowest first."""

from collections import Counter, defaultdict

_seconds = defaultdict(Counter)
"""The time of each test, by its file."""


def pytest_runtest_logreport(report):
    file, _, test = report.nodeid.partition("::")
    _seconds[file][test] += report.duration


def pytest_terminal_summary(terminalreporter):
    terminalreporter.section("seconds, tests, file, and its slowest test")
    for file, tests in sorted(_seconds.items(), key=lambda item: -item[1].total()):
        ((slowest, seconds),) = tests.most_common(1)
        terminalreporter.line(
            f"{tests.total():6.1f} {len(tests):4} {file} ({seconds:.1f} s: {slowest:.60})"
        )
