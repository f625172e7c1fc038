"""What a leader adds to the transactions of nokv.mvcc: commits of secondaries, leases, and limits of locks."""
