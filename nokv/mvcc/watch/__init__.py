"""Reads of the changes between two timestamps, for clients that watch a range of keys."""
