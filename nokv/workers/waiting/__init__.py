"""Clients that wait at a leader: for a contended key (`wait_queues`), or for a change of a range (`change_waits`)."""
