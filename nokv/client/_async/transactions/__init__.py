"""Transactions: their attempts, snapshots and commits, and the locks, reservations and leases that they meet."""
