"""What all processes of a node share: start-up, ports, logging, clocks, exit codes, and fault injection for tests."""
