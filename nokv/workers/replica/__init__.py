"""One member of a Raft group: its start, proposals, reads and lease. nokv.workers.state has what it stores."""
