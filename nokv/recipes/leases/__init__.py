"""Parts of leases and locks that send no requests."""
