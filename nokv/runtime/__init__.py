"""What all processes share: start-up, ports, logging, clocks, backoff, exit codes, and fault injection for tests."""
