"""Formats that only nodes use: log entries, changes of regions, heartbeats, and the links between processes."""
