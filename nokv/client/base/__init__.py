"""What all parts of the client use: resets after a fork, locks that are safe in signal handlers, and backoff."""
