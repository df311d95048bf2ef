"""What can be tested of ``make check PARTS=vms`` without a guest."""

import importlib

import pytest

import kvstore
from tests.vms.writes import lost

pytestmark = pytest.mark.long


def test_the_manual_has_the_commands_that_the_steps_follow():
    importlib.import_module("tests.vms.parts")  # each part looks them up when it is imported


def test_missing_and_changed_keys_count_as_lost(tmp_path):
    ledger = tmp_path / "ledger"
    ledger.write_text("kept\nmissing\nchanged\n")
    with kvstore.open(tmp_path / "store") as db:
        db.put_many({"kept": "kept", "changed": "other", "unacknowledged": "unacknowledged"})
        assert lost(db, ledger) == ["missing", "changed"]
