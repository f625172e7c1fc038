"""The size of any key range of an engine, and a key that halves it, without a scan of the range.

- `buckets`   counts every write in the bucket that contains its key, and stores the buckets with each checkpoint
- `size_map`  measures ranges, and cuts and joins buckets for that purpose

Sizes are derived from the records of one engine, and are independent of regions. So splits, merges, snapshots and moves
need no code for them. Sizes are in no log, snapshot or hash, and two replicas have different buckets.
"""
