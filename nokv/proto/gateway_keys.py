"""The parts of the Redis gateway's keys that permissions, quotas, splits and restores need. They are stored data, so
they must not change. nokv.gateway.data.layout describes the keys."""

from typing import Final

MARK: Final = b"\0\xffnokv"
"""In a key, these bytes follow the name of a collection.

No UTF-8 text contains these bytes, and two occurrences cannot overlap.
"""
PLACEHOLDER: Final = MARK + b" Redis string "
"""The beginning of the value under the name of a string that is stored in chunks."""
NAME_BYTES_MAX: Final = 256
"""The longest collection name that is stored in full in the collection's keys.

A longer name is replaced by a *stem*, which is one byte longer than this limit.
"""
STEM: Final = b"\xfflong"
STEM_DIGEST_BYTES: Final = 28
"""A stem consists of the beginning of the name, STEM, and a digest of the rest of the name."""
RECORDS: Final = b"\xff\xffdb."
"""Prefix of the gateways' own records.

It lies in the key range of the Redis databases other than 0, so database 0 does not list these records.
"""
SWEEPS: Final = RECORDS + b"sweep:"
MESSAGES: Final = RECORDS + b"message:"
"""Each write under this prefix is delivered to subscribers."""
GENERATION_BYTES: Final = 8
COUNTS: Final = b"#"
"""The first byte of the subkey in which a sorted set stores the counts of one node of its rank index.

No other type uses this first byte.
"""
NODE_NUMBER_BYTES: Final = 6
"""The length of the node's number, which follows COUNTS in the subkey."""
GROUPS: Final = b"g"
"""The first byte of the subkey of a consumer group of a stream. No other type uses this first byte."""
FENCE: Final = MARK + b"\0"
"""A collection's name followed by these bytes is a key that never has a value.

A restore and a *sweep*, which removes the leftover keys of a collection, both delete this key in their commits. So they
conflict with each other, but not with Redis commands. They delete the key instead of locking it, because a full disk
still accepts deletes.
"""
