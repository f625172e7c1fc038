"""Requests that wait at the leader of a region: for a change, for the end of a lock, or for contended keys."""
