"""Starts and loads the systems of a comparison. Each is a `Peer`, and `python_clients` makes the same calls on all."""
