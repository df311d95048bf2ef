"""Which backups `--keep` deletes."""

from kvstore.backup.retention import Retention, keep_newest


def test_renamed_and_partial_backups_do_not_count():
    backups = {name: name for name in ("1.backup", "2.backup", "3.partial")}
    backups["renamed.backup"] = "4.backup"
    assert keep_newest(backups, 1) == Retention(
        kept=["2.backup", "renamed.backup"], old=["1.backup"], partial=["3.partial"]
    )
    assert keep_newest(backups, 3).old == []


def test_an_unconfirmed_backup_stays_until_enough_confirmed_ones_are_newer():
    backups = {name: name for name in ("1.backup", "2.backup", "3.backup", "4.backup")}
    is_confirmed = {"2.backup", "4.backup"}.__contains__
    assert keep_newest(backups, 1, is_confirmed).kept == ["4.backup"]
    assert keep_newest(backups, 2, is_confirmed).old == ["1.backup"]
    assert keep_newest(backups, 3, is_confirmed).old == []
