"""Reads the expiry of a commit record. Buckets need it for their summaries, and know nothing else about the record.

nokv.mvcc.records.encoding has the whole format.
"""

from typing import Final

EXPIRES: Final = 0x10
"""A flag in the first byte of a commit record. It says that the expiry follows the start timestamp."""
_EXPIRY: Final = slice(9, 17)


def expiry_of(raw: bytes) -> int:
    """The `expire_ms` of a commit record, or 0 if it has none."""
    return int.from_bytes(raw[_EXPIRY]) if raw[0] & EXPIRES else 0
