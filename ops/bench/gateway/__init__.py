"""Measures the Redis gateway: rates, large collections, busy neighbours, and a copy from Redis."""
