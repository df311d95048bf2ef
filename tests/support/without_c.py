"""A pytest plugin that hides the C extension from the tests' process, but not from its children."""

import sys

sys.modules["kvstore.cluster.replication._gets"] = None


def pytest_sessionstart():
    from kvstore.cluster.replication.gets import in_c

    assert in_c is None, "the extension was imported before this plugin"
