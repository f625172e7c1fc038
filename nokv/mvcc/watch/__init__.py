"""Reads of the changes between two timestamps, for clients that watch a range of keys.

The docstring of `nokv.client.watching` proves that no change can arrive below the position of a watch.
"""
