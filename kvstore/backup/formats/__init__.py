"""The contents of a backup's files.

`metadata` lists the slots and large `values` of a backup. A slot is stored as in `whole_slots`
(format 1) or `pieces` (format 2), and `slots` hides the difference. All share the `encoding`.
A continuous backup (format 3) adds `deltas` to backups of format 2.
"""
