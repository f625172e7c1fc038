"""Parts of transactions without I/O: the `Write`, the commit state machine, the write buffer and the read set."""
