"""Workloads of serializable transactions, mixed with the other operations that belong to the same serial order: single
writes, read-only transactions, snapshots, `get_many`, and transactions with snapshot isolation that read only what they
write.

`StrictLists` and `StrictRanges` also record when a transaction has its snapshot and when it calls its commit, so that
the checkers order these moments by real time.

With `isolation="snapshot"` the workloads have write skew, which shows that their checkers find cycles.
"""
