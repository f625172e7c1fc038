"""Finds the leader for a request: the region cache, and the decisions after a failed attempt."""
