"""The size of any key range of an engine, and a key that halves it, without a scan of the range.

- `buckets`      counts and summarises every write in the bucket that contains its key, and stores the buckets with each
                 checkpoint
- `recent_keys`  lists the latest commits of each bucket, for watches
- `size_map`     measures ranges, cuts and joins buckets for that purpose, and fills in unknown summaries

Sizes are derived from the records of one engine, and are independent of regions. So splits, merges, snapshots and moves
need no code for them. Sizes are in no log, snapshot or hash, and two replicas have different buckets.
"""
