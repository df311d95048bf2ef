"""Point-in-time backups: taken from a cluster, restored into any other, or opened as they are.

From the operations down to the storage::

    continuous/              write, prune and verify the points of `backup --every`
    copying, retention       take a backup from the `nodes`; delete old backups
    restoring, surplus       write a backup into a cluster; delete the keys that it lacks
    conflicts, protection    why a restore is refused; the keys that it does not overwrite
    preview, redis_keys      count what a restore would change; find renamed Redis collections
    checking, opened         verify a backup; use it as a read-only store
    timeline, key_states     list what changed from each point to the next
    changed_keys             sort the keys that one point changes
    lost_values              the error for large values that the store cannot read
    reader                   the rows and large values of one backup
    overlay                  a point as a backup: its base with the later changes
    history, point_list      the points of a continuous backup
    catalog                  the backups of a folder
    formats/                 what is in the files
    folders/                 where the files are, their names, and the lock
"""
