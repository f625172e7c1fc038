"""What all processes of a node share: start-up, logging, clocks, exit codes, and fault injection for tests."""
