"""One replica: proposals, reads, leases, waits for changes, its state machine and its stored state."""
