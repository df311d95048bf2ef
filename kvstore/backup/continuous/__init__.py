"""Continuous backups (`kvstore backup --every`). `docs/reference/backups.md` has their rules.

::

    writer       the rounds and their states; bases in the background
    collecting   builds a delta from two snapshots, and stores its large values
    pruning      deletes expired points
    schedule     when to take a round or a base, and what expires; pure functions
    verifying    `--check`

Points are read through `kvstore.backup.history` and `kvstore.backup.overlay`.
"""
