"""Hashes of a replica's data, which the scrub, commands and the test harness compare to prove that replicas are equal.

If replicas differed, clients would get different results after the next election. There are two kinds of hashes:

- Hashes of the raw records of the data column families. The hashes of raw records are equal if the applied
  indexes are equal.
- Hashes of the keys and values that a read at a timestamp returns. The hashes of readable values are equal as
  soon as all commits up to the timestamp are applied, even while clients continue to write.

A request hashes one page, limited in records and bytes, so a large region does not block the loop. The end of a page
depends only on the data, so equal replicas have equal pages.
"""

from collections.abc import Callable
from functools import lru_cache, partial
from hashlib import sha256
from typing import Final

import msgspec

from nokv.config import MIB
from nokv.mvcc.scan import scan
from nokv.proto.control import ReplicaHashReply, ReplicaHashRequest
from nokv.proto.errors import EpochNotMatch, ErrorDetail, InvalidArgument, MalformedFrame, ServerIsBusy
from nokv.proto.frame import DECODE_ERRORS, Frame
from nokv.proto.ids import LogIndex, RegionId
from nokv.proto.kv import ScanReply
from nokv.proto.region import Region
from nokv.storage import keys
from nokv.storage.engine import Block, ColumnFamily, Reader
from nokv.storage.snapshot import FAMILIES, encode_records
from nokv.workers.base.effects import Effects
from nokv.workers.replica.reads import reply_frame
from nokv.workers.replica.replica import Replica
from nokv.workers.replica_host import ReplicaHost
from nokv.workers.state.state_machine import RegionStateMachine

RECORDS_MAX: Final = 8192
"""Maximum number of records in one page, whatever the request says. Hashing a page of this size takes about 10 ms."""
PAGE_BYTES_MAX: Final = 4 * MIB
"""Size of one page. A page ends with the record that reaches this size."""
SUM_BYTES: Final = 32
"""Size of the sum of the hashes of all pairs."""

ReadBlock = Callable[[ColumnFamily, bytes, bytes, int, int], Block]


def _head(cf: ColumnFamily, key_bytes: int, value_bytes: int) -> bytes:
    """The bytes that a hash has before each record."""
    return b"%d.%d.%d." % (cf, key_bytes, value_bytes)


_HEADS: Final = {cf: lru_cache(4096)(partial(_head, cf)) for cf in FAMILIES}
_decoder: Final = msgspec.msgpack.Decoder(ReplicaHashRequest)


def answer_replica_hash(host: ReplicaHost, reader: Reader, address: bytes, frame: Frame, effects: Effects) -> None:
    """Reply to a REPLICA_HASH request with the state of this worker's replica, whether the replica leads or not."""
    outcome: ReplicaHashReply | ErrorDetail
    replica = host.replicas.get(RegionId(frame.region_id))
    if replica is None:
        outcome = EpochNotMatch(RegionId(frame.region_id))
    elif host.checkpoint.blocks_engine:
        outcome = ServerIsBusy("checkpoint")
    else:
        try:
            request = _decoder.decode(frame.body)
        except DECODE_ERRORS as error:
            outcome = MalformedFrame(str(error))
        else:
            outcome = _page(replica, reader, request)
    effects.reply_untracked(address, reply_frame(outcome, frame.request_id, RegionId(frame.region_id)))


def _page(replica: Replica, reader: Reader, request: ReplicaHashRequest) -> ReplicaHashReply | ErrorDetail:
    if not request.ts:
        return hash_page(reader, replica.region, replica.applied, request)
    if isinstance(replica.machine, RegionStateMachine) and request.ts >= replica.machine.gc_state.safe_point:
        return visible_page(reader, replica.region, replica.applied, request)
    return InvalidArgument("ts", f"versions at timestamp {request.ts} may have been collected: use a newer timestamp")


def hash_page(reader: Reader, region: Region, applied: LogIndex, request: ReplicaHashRequest) -> ReplicaHashReply:
    """Hash the raw records that a command asks for."""
    return hash_records(
        reader.read_block, region, applied, request.cursor, request.limit, PAGE_BYTES_MAX, with_pairs=request.with_pairs
    )


def hash_records(
    read_block: ReadBlock,
    region: Region,
    applied: LogIndex,
    cursor: bytes,
    limit: int,
    bytes_max: int,
    *,
    with_pairs: bool = False,
) -> ReplicaHashReply:
    """Hash up to `limit` raw records. The cursor is a byte for the column family and the next raw key."""
    limit = min(max(limit, 1), RECORDS_MAX)
    pairs: list[tuple[bytes, bytes]] = []
    low, high = keys.encode_bounds(region.start, region.end)
    family = cursor[0] if cursor else 0
    start = cursor[1:] or low
    digest = sha256()
    records = 0
    size = 0
    for part, cf in enumerate(FAMILIES[family:], family):
        start = max(start, low)
        if records == limit or size >= bytes_max:
            following = next(iter(read_block(cf, start, high, 1, 1).keys), b"")
        else:
            block = read_block(cf, start, high, limit - records, bytes_max - size)
            digest.update(encode_records(block, _HEADS[cf]))
            records += len(block.keys)
            size += sum(map(len, block.keys)) + sum(map(len, block.values))
            following = block.following
            if with_pairs:
                pairs += zip([bytes([part]) + key for key in block.keys], block.values, strict=True)
        if following:
            return ReplicaHashReply(applied, records, digest.digest(), bytes([part]) + following, tuple(pairs))
        start = low
    return ReplicaHashReply(applied, records, digest.digest(), b"", tuple(pairs))


def visible_page(
    reader: Reader, region: Region, applied: LogIndex, request: ReplicaHashRequest
) -> ReplicaHashReply | ErrorDetail:
    """Hash up to `limit` pairs that a read at `ts` sees. `cursor` is the user key with which the next page begins. A
    request for a hash is refused if a lock blocks the read."""
    if request.version != region.epoch.version:
        return EpochNotMatch(region.id, (region,))
    limit = min(max(request.limit, 1), RECORDS_MAX)
    start = max(request.cursor, region.start)
    page = scan(reader, start, region.end, request.ts, limit, bytes_max=PAGE_BYTES_MAX, visited_max=RECORDS_MAX)
    if not isinstance(page, ScanReply):
        return page
    total = 0
    for key, value in page.pairs:
        assert value is not None
        total += int.from_bytes(sha256(b"%d." % len(key) + key + value).digest())
    digest = (total % (1 << 8 * SUM_BYTES)).to_bytes(SUM_BYTES)
    pairs = tuple((key, value or b"") for key, value in page.pairs) if request.with_pairs else ()
    return ReplicaHashReply(applied, len(page.pairs), digest, page.resume, pairs)
