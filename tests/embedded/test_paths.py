"""A URL never becomes the local folder of a store, and a symlink is resolved once."""

import os
from functools import partial
from pathlib import Path

import pytest

import kvstore
from kvstore.cli.local.local_cluster import LocalCluster
from kvstore.cli.local.up import up
from kvstore.server.settings import load_settings
from tests.support.cluster_processes import command_here
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.skipif(os.name == "nt", reason="its file names have no colons")


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("url", ["s3://bucket/x", "file:///data", "redis://localhost:6379"])
def test_a_url_is_refused(url):
    for open_store in (kvstore.open, kvstore.open_async, partial(kvstore.open, shared=True)):
        with pytest.raises(kvstore.BadRequest, match="not a URL"):
            open_store(url)
    with pytest.raises(kvstore.SetupError, match=r"KVSTORE_DATA_DIR.*not a URL"):
        load_settings({}, {"KVSTORE_DATA_DIR": url}, None)
    for command in (("serve", "--data-dir"), ("up", "--dir")):
        done = command_here(*command, url)
        assert done.returncode != 0
        assert "not a URL" in done.stderr
    assert not os.listdir()


def test_a_store_that_was_created_under_a_url_opens_with_a_warning(caplog):
    with kvstore.open("s3:/bucket/n1", timeout=WAIT_S) as db:
        db.put("a", 1)
    assert "URL" not in caplog.text
    with kvstore.open("s3://bucket/n1", timeout=WAIT_S) as db:
        assert db.get("a") == 1
    settings = load_settings({"data_dir": "s3://bucket/n1"}, {}, None)
    assert settings.data_dir == Path("s3:/bucket/n1")
    assert up.make_context("up", ["--dir", "s3://bucket"]).params["directory"] == Path("s3:/bucket")
    assert caplog.text.count("give the path ./s3:/bucket") == 3
    with pytest.raises(kvstore.BadRequest, match="not a URL"):
        kvstore.open("s3://bucket/other")


def test_the_nodes_of_a_local_cluster_keep_their_directories_when_a_symlink_is_switched(tmp_path):
    os.mkdir("first")
    os.symlink("first", "current")
    cluster = LocalCluster(Path("current"), 1, 7401, 8401, [])
    assert cluster.nodes[0].directory == tmp_path / "first" / "n1"
