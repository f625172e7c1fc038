"""Decisions of the leader of group 0: timestamps, which store should lead group 0, and which stores vote in it."""
