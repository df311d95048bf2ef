"""What a store leaves in its directory, and stores without a directory."""

from __future__ import annotations

import math
import os
import subprocess
import sys
import time
from contextlib import suppress

import pytest

import kvstore
from kvstore.node import garbage_collection
from kvstore.storage.datadir import DataDir
from tests.support.owners import end_owner, wait_until_free
from tests.support.waiting import WAIT_S, wait_for

posix_only = pytest.mark.skipif(sys.platform == "win32", reason="it needs Linux or macOS")


@posix_only
def test_no_damaged_store_is_deleted_in_a_directory_that_has_replaced_ours(tmp_path):
    with DataDir.open(tmp_path / "data") as directory:
        (directory.path / "damaged-1").mkdir()
        (store,) = directory.damaged_stores()
        directory.path.rename(tmp_path / "moved")
        store.mkdir(parents=True)
        with suppress(FileNotFoundError):
            directory.delete_damaged_store(store)
    assert store.exists()
