"""Copies a running Redis into a gateway, and compares the two. It only reads the source, and needs redis-py."""
