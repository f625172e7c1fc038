"""What only nodes exchange or store: log entries, changes of regions, heartbeats, and the links between processes."""
