"""Which backups `--keep` deletes."""

from kvstore.backup.retention import Retention, keep_newest


def test_renamed_and_partial_backups_do_not_count():
    backups = {name: name for name in ("1.backup", "2.backup", "3.partial")}
    backups["renamed.backup"] = "4.backup"
    assert keep_newest(backups, 1) == Retention(
        kept=["2.backup", "renamed.backup"], old=["1.backup"], partial=["3.partial"]
    )
    assert keep_newest(backups, 3).old == []


def test_an_unconfirmed_backup_of_an_earlier_release_is_partial():
    backups = {name: name for name in ("1.backup", "2.backup", "3.backup")}
    assert keep_newest(backups, 2, is_complete=lambda name: name != "2.backup") == Retention(
        kept=["1.backup", "3.backup"], old=[], partial=["2.backup"]
    )
