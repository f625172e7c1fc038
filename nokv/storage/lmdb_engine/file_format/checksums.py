"""The stored format of values. LMDB does not notice flipped bits, so every value ends with a checksum.

Stored value = value u32(crc32c of u8(column family) u16(length of key) key value), integers little-endian.
"""

from collections.abc import Sequence
from struct import Struct as Layout
from typing import Final

from google_crc32c import extend

from nokv.storage.engine import REJOIN_REMEDY, ColumnFamily, CorruptionError
from nokv.storage.keys import ENGINE_KEY_BYTES_MAX

CHECKSUM_BYTES: Final = 4
RESIDUE: Final = extend(0, bytes(CHECKSUM_BYTES))
"""Any bytes followed by their own CRC have this constant CRC. So a read verifies a stored value without splitting off
its checksum."""

_HEADS: Final = tuple(
    tuple(bytes([cf]) + length.to_bytes(2, "little") for length in range(ENGINE_KEY_BYTES_MAX + 1))
    for cf in ColumnFamily
)
SEEDS: Final = tuple(tuple(extend(0, head) for head in heads) for heads in _HEADS)
"""Precomputed CRCs for each column family and key length. The checksum of a record starts from one of these values."""
_RESTART: Final = bytes.fromhex("6cd087d3")
"""The four bytes after which a CRC of RESIDUE is 0 again, as at the beginning of a record."""
_SEPARATORS: Final = tuple(tuple(_RESTART + head for head in heads) for heads in _HEADS)
_PACK_CHECKSUM: Final = Layout("<I").pack

assert extend(RESIDUE, _RESTART) == 0


def seal(cf: ColumnFamily, key: bytes, value: bytes) -> bytes:
    """The stored form of a value."""
    return value + _PACK_CHECKSUM(extend(extend(SEEDS[cf][len(key)], key), value))


def seal_all(cf: ColumnFamily, keys: Sequence[bytes], values: Sequence[bytes]) -> list[bytes]:
    """The stored forms of many values."""
    seeds = SEEDS[cf]
    return [
        value + _PACK_CHECKSUM(extend(seeds[len(key)], key + value)) for key, value in zip(keys, values, strict=True)
    ]


def unseal(cf: ColumnFamily, key: bytes, stored: bytes) -> bytes:
    """Extract the value from its stored form. Raises CorruptionError if the checksum does not match this key and
    value."""
    try:
        if extend(extend(SEEDS[cf][len(key)], key), stored) == RESIDUE and len(stored) >= CHECKSUM_BYTES:
            return stored[:-CHECKSUM_BYTES]
    except IndexError:
        raise CorruptionError(f"a key of {cf.name} is damaged: it has {len(key):,} bytes; {REJOIN_REMEDY}") from None
    raise CorruptionError(f"value of {cf.name} key {key.hex()} fails its checksum; {REJOIN_REMEDY}", key=key)


def verify_all(cf: ColumnFamily, keys: list[bytes], stored: list[bytes]) -> None:
    """Verify many records, and raise what `unseal` raises for the first damaged one.

    One CRC covers all records. After an intact record it is RESIDUE, and _RESTART leads from there to the start of the
    next record. After a damaged record it is different, and further intact records never cancel a difference.
    """
    separators = _SEPARATORS[cf]
    parts = keys * 3
    try:
        parts[0::3] = [separators[len(key)] for key in keys]
    except IndexError:  # a key is too long, which `unseal` reports
        pass
    else:
        parts[1::3] = keys
        parts[2::3] = stored
        if extend(RESIDUE, b"".join(parts)) == RESIDUE:
            return
    for key, value in zip(keys, stored, strict=True):
        unseal(cf, key, value)


def misplaced(cf: ColumnFamily, key: bytes) -> CorruptionError:
    """The error for intact records in a wrong order."""
    return CorruptionError(f"the tree of {cf.name} is damaged: keys near {key.hex()} are out of order; {REJOIN_REMEDY}")
