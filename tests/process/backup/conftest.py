"""One node, for the tests of backups that need no faults."""

import pytest

import kvstore
from tests.support.cluster_processes import running_cluster
from tests.support.waiting import WAIT_S


@pytest.fixture(scope="module")
def node_url(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("node"), 1, ["--slot-count", "16"]) as cluster:
        yield cluster.url


@pytest.fixture
def node_db(node_url):
    """A client of the node, which has no keys."""
    with kvstore.connect(node_url, timeout=WAIT_S) as client:
        client.delete_prefix("", all=True)
        yield client
