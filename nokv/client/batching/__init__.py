"""Saves requests: concurrent single-key calls share a request, and start timestamps are fetched in blocks."""
