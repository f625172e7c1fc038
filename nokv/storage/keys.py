"""The format of all keys that NoKV stores in an engine.

Grammar (column family: key):

    LOCK:     enc(user_key)
    WRITE:    enc(user_key) desc(commit_ts)
    DEFAULT:  enc(user_key) desc(start_ts)
    META:     "F"                       format version
              "I"                       store identity
              "C" "t"                   group 0: upper end of the oracle's committed window
              "C" "u"                   group 0: end of the last released window, and its first unused timestamp
              "C" "o"                   group 0: the lowest timestamp of the cluster
              "C" "i"                   group 0: next id
              "C" "g"                   group 0: safe point and its holds
              "C" "s" u64(store_id)     group 0: a store's addresses
              "C" "l" u64(store_id)     group 0: a store's state, kept for ever after it has left
              "C" "r" u64(region_id)    group 0: a region in the directory
              "C" "c"                   group 0: the cluster records
              "C" name, "P" name        other state of group 0, of the manifest process
              "P" "r" u64(region_id)    catalog: a local replica's description and worker
              "P" "f" u64(region_id)    a voter that this store has given up (nokv.manifest.former_voters)
              "P" "w"                   the oracle's time and this node's clock (nokv.manifest.group_zero.clock_mark)
              "P" "y"                   the progress of the store's last recovery (nokv.recovery.rewrite)
              "R" u64(region_id)        region state
              "A" u64(region_id)        apply state
              "S" u64(region_id) "h"    progress of a received snapshot
              "S" u64(region_id) "p" u64(number)   one of its chunks
              "S" u64(region_id)        a region's safe point and progress of garbage collection
              "S" u64(region_id) "m"    a frozen region: the target of its merge
              "S" u64(region_id) "a"    ids of regions that were merged into it
              "S" u64(region_id) "d"    a difference between its replicas, as this replica knows it
              "K"                       the time of the worker's last scrub (nokv.workers.scrub.scrubber)
              "V" u64(region_id)        a replica that is moving between workers (MoveRecord)
              "E"                       the transaction that the range index matches (nokv.mvcc.scan_index.range_index)
              "E" u32(number)           a page of that index
              "B"                       the transaction that the sizes match (nokv.storage.sizes.buckets)
              "B" "p" key               a page of these sizes, from a key of WRITE or its enc(user_key) on
              "G" key                   a section of the map of garbage (nokv.workers.state.garbage_map)

    u64(n)  = 8 bytes, big-endian
    desc(t) = u64(2**64 - 1 - t), so that later timestamps sort first
    enc(k)  = k in groups of 8 bytes; the last one has 0 to 7 bytes and is padded with zeros. A marker follows each
              group: 0xFF minus the number of padding bytes. A marker 0xFF means that another group follows. So a key
              whose length is a multiple of 8 ends with an empty group.

User keys have any length and are followed by a timestamp. With plain concatenation, versions of "a" would be mixed with
those of "a\\x00...". The encoding keeps the byte order, and no encoded key is a prefix of another one.

- enc(a) < enc(b) if and only if a < b.
- Decoding is strict: bytes that no encoder wrote raise InconsistentDataError.
- Every key fits into LMDB's limit of 511 bytes, because user keys have at most KEY_BYTES_MAX bytes.
"""

from collections.abc import Callable, Iterator
from functools import cache
from struct import Struct as Layout
from typing import Final

from nokv.proto.ids import U64_MAX, RegionId, StoreId, Ts
from nokv.proto.region import KEY_BYTES_MAX
from nokv.storage.engine import InconsistentDataError

ENGINE_KEY_BYTES_MAX: Final = 511
"""LMDB's compiled-in limit (MDB_MAXKEYSIZE)."""
ABOVE_ALL_KEYS: Final = b"\xff" * (ENGINE_KEY_BYTES_MAX + 1)
TS_BYTES: Final = 8

_GROUP: Final = 8
_GROUPS_MAX: Final = KEY_BYTES_MAX // _GROUP + 1
_ENCODED_LENGTHS: Final = _GROUPS_MAX * _GROUP
_MORE: Final = b"\xff"
_ENDINGS: Final = tuple(bytes(_GROUP - used) + bytes([0xFF - _GROUP + used]) for used in range(_GROUP))
"""For each length of the last group: the padding and the marker."""
_SHAPES: Final = tuple(divmod(length, _GROUP) for length in range(_ENCODED_LENGTHS))
_ENCODINGS: Final = tuple((Layout("8s" * full + f"{used}s").unpack, _ENDINGS[used]) for full, used in _SHAPES)
"""Indexed by the length of a user key. Each item has a function that splits such a key into groups, and the padding and
marker that follow the last group."""
_DECODINGS: Final = {
    ((full + 1) * (_GROUP + 1), _ENDINGS[used][-1:]): (Layout("8sx" * full + f"{used}s").unpack_from, _ENDINGS[used])
    for full, used in _SHAPES
}
"""Indexed by the length and the last marker of an encoded key. Each item has a function that extracts the groups of
such a key, and the padding and marker with which the key must end."""
type _Split = Callable[[bytearray], Iterator[tuple[bytes]]]
_PACK_U32: Final = Layout(">I").pack
_PACK_U64: Final = Layout(">Q").pack
_UNPACK_U64: Final = Layout(">Q").unpack_from

assert _GROUPS_MAX * (_GROUP + 1) + TS_BYTES <= ENGINE_KEY_BYTES_MAX


# ---- user keys ------------------------------------------------------------------------------------------------------


def encode_key(user_key: bytes) -> bytes:
    """enc(user_key). REQUIRES: at most KEY_BYTES_MAX bytes."""
    assert len(user_key) < _ENCODED_LENGTHS
    split, ending = _ENCODINGS[len(user_key)]
    return _MORE.join(split(user_key)) + ending


def decode_key(encoded: bytes) -> bytes:
    """The user key of enc(user_key).

    Raises:
        CorruptionError: no encoder wrote these bytes.
    """
    decoding = _DECODINGS.get((len(encoded), encoded[-1:]))
    if decoding is not None and _MORE.join(groups := decoding[0](encoded)) + decoding[1] == encoded:
        return b"".join(groups)
    raise InconsistentDataError(
        f"stored key {encoded.hex()} has an invalid length, a wrong marker or bytes in its padding"
    )


def decode_keys(encoded: list[bytes]) -> list[bytes]:
    """`decode_key` for many keys. Adjacent keys mostly have one length, and are then decoded together."""
    if len(encoded) > 3 and encoded[0] and len(set(map(len, encoded))) == 1:
        size = len(encoded[0])
        fixed, split = _batch_decoding(size, encoded[0][-1])
        joined = bytearray().join(encoded)
        for at, expected in fixed:
            if joined[at::size].count(expected) != len(encoded):
                break
        else:
            del joined[_GROUP :: _GROUP + 1]
            return [key for (key,) in split(joined)]
    return [decode_key(key) for key in encoded]


@cache
def _batch_decoding(size: int, marker: int) -> tuple[list[tuple[int, int]], _Split]:
    """For encoded keys of this size and last marker: the places and values of their markers and padding, and a function
    that extracts the keys once the markers are removed. Raises CorruptionError if no key is encoded like this."""
    groups = size // (_GROUP + 1)
    used = marker - 0xFF + _GROUP
    if size % (_GROUP + 1) or not (0 < groups <= _GROUPS_MAX and 0 <= used < _GROUP):
        raise InconsistentDataError(f"a stored key has the invalid length {size} or the wrong marker {marker}")
    length = (groups - 1) * _GROUP + used
    model = encode_key(b"\1" * length)
    fixed = [(at, byte) for at, byte in enumerate(model) if byte != 1]
    return fixed, Layout(f"{length}s{_GROUP - used}x").iter_unpack


def decode_own_key(encoded: bytes) -> bytes:
    """`decode_key` without checks. REQUIRES: `encode_key` has returned these bytes; they were not read from a disk."""
    key = bytearray(encoded[: encoded[-1] - 0x100])  # without the padding and the last marker
    del key[_GROUP :: _GROUP + 1]
    return bytes(key)


def successor(user_key: bytes) -> bytes:
    """The lowest key above `user_key`. It may be one byte longer than the longest key, so it is only for bounds."""
    return user_key + b"\0"


def encode_bounds(start: bytes, end: bytes) -> tuple[bytes, bytes]:
    """Bounds in LOCK, WRITE and DEFAULT for the user keys start <= key < end (b"" as end: unbounded)."""
    return _encode_bound(start), _encode_bound(end)


def _encode_bound(bound: bytes) -> bytes:
    """enc(bound), but b"" stays b"", and the bound may be the successor of the longest key."""
    if not bound:
        return b""
    if len(bound) < _ENCODED_LENGTHS:
        return encode_key(bound)
    # No stored key is this long, so the first groups of the bound are enough to compare stored keys with it.
    cut = (_GROUPS_MAX - 1) * _GROUP
    return encode_key(bound[:cut])[: -(_GROUP + 1)] + bound[cut : cut + _GROUP] + _MORE


# ---- versioned keys -------------------------------------------------------------------------------------------------


def encode_ts(ts: Ts) -> bytes:
    """desc(ts): 8 bytes that sort later timestamps first."""
    return _PACK_U64(U64_MAX - ts)


def versioned_key(user_key: bytes, ts: Ts) -> bytes:
    """Key in WRITE (ts: commit_ts) or DEFAULT (ts: start_ts). Seeking it in WRITE finds the newest version <= ts."""
    return encode_key(user_key) + _PACK_U64(U64_MAX - ts)


def decode_versioned_key(stored: bytes) -> tuple[bytes, Ts]:
    """(user_key, ts) of a key in WRITE or DEFAULT.

    Raises:
        CorruptionError: no encoder wrote these bytes.
    """
    if len(stored) <= TS_BYTES:
        raise InconsistentDataError(f"stored key {stored.hex()} is too short for a timestamp")
    return decode_key(stored[:-TS_BYTES]), decode_ts(stored)


def decode_ts(stored: bytes) -> Ts:
    """The timestamp at the end of a key in WRITE or DEFAULT."""
    assert len(stored) > TS_BYTES
    ts: Ts = U64_MAX - _UNPACK_U64(stored, -TS_BYTES)[0]
    return ts


def has_timestamp(key: bytes) -> bool:
    """Whether a key ends with a timestamp, and is not just enc(user_key) or b""."""
    return len(key) % (_GROUP + 1) != 0


def next_key(encoded_key: bytes) -> bytes:
    """Return a bound above all versions of a key.

    Unlike the result of `after_versions`, the bound has the same length as the key, so it is short enough to be stored.
    """
    return encoded_key[:-1] + bytes([encoded_key[-1] + 1])


def after_versions(encoded_key: bytes) -> bytes:
    """A bound above every version of enc(user_key), and at or below the versions of any greater user key."""
    return encoded_key + b"\xff" * (TS_BYTES + 1)


# ---- META -----------------------------------------------------------------------------------------------------------

FORMAT_KEY: Final = b"F"
STORE_IDENTITY_KEY: Final = b"I"
REGION_STATE_PREFIX: Final = b"R"
APPLY_STATE_PREFIX: Final = b"A"
REGION_RECORDS_PREFIX: Final = b"S"
CONTROL_PREFIX: Final = b"C"
PLACEMENT_PREFIX: Final = b"P"
STAGING_PREFIX: Final = b"S"
MOVE_RECORD_PREFIX: Final = b"V"
EMPTY_RANGES_KEY: Final = b"E"
BUCKETS_KEY: Final = b"B"
BUCKET_PAGE_PREFIX: Final = BUCKETS_KEY + b"p"
GARBAGE_PREFIX: Final = b"G"
SCRUB_KEY: Final = b"K"
STAMP_KEYS: Final = (EMPTY_RANGES_KEY, BUCKETS_KEY)
"""The keys of the *stamps*. A stamp has the number of the transaction for which derived data (the range index, or the
sizes of ranges) is valid. If the stamp is missing, the derived data is built again."""


def region_state_key(region_id: RegionId) -> bytes:
    """Key of a region's description and state."""
    return REGION_STATE_PREFIX + _PACK_U64(region_id)


def apply_state_key(region_id: RegionId) -> bytes:
    """Key of a region's applied index and term."""
    return APPLY_STATE_PREFIX + _PACK_U64(region_id)


def gc_state_key(region_id: RegionId) -> bytes:
    """Key of a region's safe point and progress of garbage collection."""
    return REGION_RECORDS_PREFIX + _PACK_U64(region_id)


def staged_snapshot_key(region_id: RegionId) -> bytes:
    """Key of the progress of a received snapshot."""
    return STAGING_PREFIX + _PACK_U64(region_id) + b"h"


def staged_chunk_key(region_id: RegionId, number: int) -> bytes:
    """Key of a received chunk of a snapshot, until it is installed."""
    return STAGING_PREFIX + _PACK_U64(region_id) + b"p" + _PACK_U64(number)


def merge_target_key(region_id: RegionId) -> bytes:
    """Key of the record that names the merge target of a frozen region."""
    return REGION_RECORDS_PREFIX + _PACK_U64(region_id) + b"m"


def merged_regions_key(region_id: RegionId) -> bytes:
    """Key of the ids of the regions that were merged into a region."""
    return REGION_RECORDS_PREFIX + _PACK_U64(region_id) + b"a"


def difference_key(region_id: RegionId) -> bytes:
    """Key of the record which says that the replicas of a region differ."""
    return REGION_RECORDS_PREFIX + _PACK_U64(region_id) + b"d"


def control_key(name: bytes) -> bytes:
    """A record of the control plane's state machine."""
    return CONTROL_PREFIX + name


def placement_key(name: bytes) -> bytes:
    """A record of the manifest process."""
    return PLACEMENT_PREFIX + name


def decode_region_id(meta_key: bytes) -> RegionId:
    """The region id of a region state or apply state key.

    Raises:
        CorruptionError: no encoder wrote these bytes.
    """
    if len(meta_key) != 9 or meta_key[:1] not in (REGION_STATE_PREFIX, APPLY_STATE_PREFIX):
        raise InconsistentDataError(f"meta key {meta_key.hex()} is not the key of a region or apply state")
    return RegionId(_UNPACK_U64(meta_key[1:])[0])


def region_records_bounds(region_id: RegionId) -> tuple[bytes, bytes]:
    """META range of a replica's further records: its safe point, its merges, and a received snapshot."""
    return prefix_bounds(REGION_RECORDS_PREFIX + _PACK_U64(region_id))


def move_record_key(region_id: RegionId) -> bytes:
    """Key of a replica that is moving between two workers."""
    return MOVE_RECORD_PREFIX + _PACK_U64(region_id)


def empty_ranges_key(number: int) -> bytes:
    """Key of a page of the range index."""
    return EMPTY_RANGES_KEY + _PACK_U32(number)


def decode_empty_ranges_key(key: bytes) -> int:
    """The number in the key of a page of the range index. Raises CorruptionError."""
    if len(key) != len(EMPTY_RANGES_KEY) + 4:
        raise InconsistentDataError(f"meta key {key.hex()} is not the key of a page of the range index")
    return int.from_bytes(key[len(EMPTY_RANGES_KEY) :])


def decode_move_record_key(key: bytes) -> RegionId:
    """The region in the key of a moving replica. Raises CorruptionError."""
    if len(key) != 9 or key[:1] != MOVE_RECORD_PREFIX:
        raise InconsistentDataError(f"{key.hex()} is not the key of a moving replica")
    return RegionId(_UNPACK_U64(key[1:])[0])


def prefix_bounds(prefix: bytes) -> tuple[bytes, bytes]:
    """Start and end of all keys that begin with `prefix` (not empty, not all 0xFF)."""
    assert prefix.rstrip(b"\xff")
    head = prefix.rstrip(b"\xff")
    return prefix, head[:-1] + bytes([head[-1] + 1])


# ---- META of the manifest process: group 0 (nokv.control) and the catalog (nokv.manifest) --------------------------

CONTROL_TSO_KEY: Final = control_key(b"t")
CONTROL_TSO_RELEASE_KEY: Final = control_key(b"u")
CONTROL_TSO_ORIGIN_KEY: Final = control_key(b"o")
CONTROL_NEXT_ID_KEY: Final = control_key(b"i")
CONTROL_SAFE_POINT_KEY: Final = control_key(b"g")
CONTROL_FORMAT_KEY: Final = control_key(b"f")
CONTROL_RECORDS_KEY: Final = control_key(b"c")
CONTROL_STORE_PREFIX: Final = control_key(b"s")
CONTROL_STORE_STATE_PREFIX: Final = control_key(b"l")
CONTROL_REGION_PREFIX: Final = control_key(b"r")
CATALOG_PREFIX: Final = placement_key(b"r")
FORMER_VOTER_PREFIX: Final = placement_key(b"f")
RECOVERY_KEY: Final = placement_key(b"y")


def control_store_key(store_id: StoreId) -> bytes:
    """Key of a store's addresses in group 0."""
    return CONTROL_STORE_PREFIX + _PACK_U64(store_id)


def control_store_state_key(store_id: StoreId) -> bytes:
    """Key of a store's state in group 0."""
    return CONTROL_STORE_STATE_PREFIX + _PACK_U64(store_id)


def decode_store_state_key(key: bytes) -> StoreId:
    """The store in the key of a store's state.

    Raises:
        CorruptionError: no encoder wrote these bytes.
    """
    if len(key) != len(CONTROL_STORE_STATE_PREFIX) + 8:
        raise InconsistentDataError(f"meta key {key.hex()} is not the key of a store's state")
    return StoreId(_UNPACK_U64(key[len(CONTROL_STORE_STATE_PREFIX) :])[0])


def control_region_key(region_id: RegionId) -> bytes:
    """Key of a region in group 0's directory."""
    return CONTROL_REGION_PREFIX + _PACK_U64(region_id)


def catalog_key(region_id: RegionId) -> bytes:
    """Key of a local replica in the catalog: its description, its worker, and whether it was ever confirmed."""
    return CATALOG_PREFIX + _PACK_U64(region_id)


def former_voter_key(region_id: RegionId) -> bytes:
    """Key of the record that this store has given up its voter of a region."""
    return FORMER_VOTER_PREFIX + _PACK_U64(region_id)
