"""Workloads of serializable transactions, mixed with the other operations that are part of their order: single writes,
read-only transactions, snapshots, `get_many`, and transactions with snapshot isolation that read only what they write.

With `isolation="snapshot"` the workloads have write skew, which shows that their checkers find cycles.
"""
