"""Backups: the keys and values of a cluster at one timestamp, in files with checksums.

A backup is a directory, on a disk or in an object store, and may be encrypted (locations/)::

    backup.json        cluster, timestamp, list of parts, and the parent of an incremental backup (index.py)
    cluster.json       the settings, users and roles of the cluster (setup.py)
    access.json        whether access control was enabled
    part-00001.nkb     one key range in key order, in blocks with checksums (blocks.py)
    part-00002.nkb     ...

Backup
- All ranges are scanned at one timestamp of the oracle, several at once, while clients continue to write. The backup
  contains exactly the commits up to this timestamp.
- An interrupted backup continues at the same timestamp. If the cluster has garbage collected the versions of this
  timestamp meanwhile, the backup says so and has to start again.
- An incremental backup reads everything and stores the differences to its parent: changed values and deleted keys.
- `continuous/` adds a log of all later commits, and `stopped.py` reads stopped nodes instead of a cluster.

Restore
- Blocks, permissions, limits and space are checked before anything is written (restore_plan.py, restore_space.py).
- A key that already has the same value and expiry as in the backup is not written again.
- An incremental backup is restored together with its parents.
- source.py finds the backups that contain the requested keys at the requested time.
- The cluster creates and places the regions for the data before the first write (layout.py).
- Each batch contains keys of one region, and several batches are written at once. An interrupted restore continues when
  it is repeated.
- Redis gateways and drops of tables delete keys in the background, but never a restored key (restore_order.py).
- A cluster that contains keys is refused unless `overwrite` or `replace` is set.
- A value keeps its remaining time to live (clocks.py). Values that have expired are left out.
- Timestamps after a restore are above the timestamp of the backup, so fencing tokens continue to rise.
"""
