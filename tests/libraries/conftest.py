"""One cluster for all tests with libraries."""

import os
from collections.abc import Iterator

import pytest

import kvstore
from kvstore.cli.local.local_cluster import LocalCluster
from tests.support.cluster_processes import running_cluster


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    os.environ["HF_HOME"] = str(tmp_path_factory.mktemp("datasets"))  # read when it is imported
    with running_cluster(tmp_path_factory.mktemp("cluster")) as found:
        yield found


@pytest.fixture
def db(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[kvstore.Client]:
    """A client of the cluster, which is empty and the one that `KVSTORE_URL` names."""
    monkeypatch.setenv("KVSTORE_URL", cluster.url)
    with kvstore.connect() as client:
        client.delete_many([key for key, _ in client.scan()])
        yield client
