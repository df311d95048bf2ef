"""A pytest plugin for a Python without the storage engine: skip the tests that need it."""

import pytest

from kvstore.storage.installed import why_no_engine

MESSAGES = (why_no_engine(), "No module named 'rocksdict'")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if why_no_engine() and call.excinfo and str(call.excinfo.value) in MESSAGES:
        report.outcome = "skipped"
        report.longrepr = (str(item.path), 0, "it needs the storage engine")
    return report
