"""The steps of two-phase commit, one module each. Transactions over several regions need two-phase commit.

`prewrite` locks the keys, and `commit` replaces the locks by commit records. `txn_status`, `resolve` and `rollback` end
transactions whose client has failed. `lease` writes the lock of a value lease. The documentation of nokv.mvcc explains
the protocol.
"""
