"""Tables for asyncio. `ops/unasync.py` generates the tables for threads from these modules."""
