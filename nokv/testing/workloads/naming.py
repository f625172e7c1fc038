"""Converts the names that workloads use into keys of the store, and integers into values. Names with a common prefix
would all lie in one region. So a key begins with a hash of the name, which spreads the keys over all regions of a
new cluster.

`nokv.region.presplit` cuts a new cluster into regions for a mixture of hexadecimal, alphanumeric and binary keys, so
the hash has one of these three forms. Different names have different keys, and a name has the same key in every
process.
"""

import hashlib
from typing import Final

ALPHANUMERICS: Final = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
HASH_BYTES: Final = 4


def key_of(name: str) -> bytes:
    """The key of a name: a hash in one of three forms, followed by the name."""
    digest = hashlib.blake2b(name.encode(), digest_size=HASH_BYTES + 1).digest()
    return in_form(digest[1:], digest[0]) + b"/" + name.encode()


def in_form(digest: bytes, choice: int) -> bytes:
    """A hash as hexadecimal text, alphanumeric text or plain bytes, depending on `choice`."""
    if choice % 3 == 0:
        return digest.hex().encode()
    if choice % 3 == 1:
        return bytes(ALPHANUMERICS[byte % len(ALPHANUMERICS)] for byte in digest)
    return digest


def to_value(number: int) -> bytes:
    """Encode an integer as decimal text, like the store's atomic operations."""
    return b"%d" % number


def of_value(value: bytes | None) -> int | None:
    """Decode an integer.

    Raises:
        ValueError: the value was not written by a workload.
    """
    return None if value is None else int(value)
