"""Appends items to a sequence, and claims its first free items, in one log entry. The region chooses the keys, so
concurrent clients do not conflict. `kv.SequenceRequest` defines the terms.

- The leader looks for free items when it proposes the request (`free_names`), and writes their names into the entry.
  Replicas only check these names and do not repeat the search, because the search uses the scan index, which differs
  between replicas.
- A claim writes *marks*, which are keys that show that an item is taken. After a split, the items and their marks may
  lie in different regions. The client then reads the names of the first items, and sends them to the leader of the
  marks' region, which chooses among them (recipes/_async/jobs/listing.py). In this way, a queue that is split over
  several regions stays free of conflicts (benchmark: ops/bench/scaling/queue_costs.py).
- An item that is no longer free when the entry is applied is left out. So a claim may return fewer items than the
  sequence has.
- A claim can join or leave the line of the clients that wait for items (`kv.Line`), so a client needs no separate log
  entry for that.
- Each attempt of a request may choose different items, but all attempts commit the key `request.receipt`. So this key
  shows whether the request was applied. After any commit of that key, the request writes nothing and returns no items.
  A client that does not know the outcome of a request can therefore commit a lock on the receipt key, to ensure that
  the request is not applied later.
"""

from functools import partial
from itertools import islice
from typing import Final

from nokv.mvcc.conditions import has_no_records
from nokv.mvcc.key_state import seek_commit, value_at
from nokv.mvcc.one_phase import one_phase
from nokv.mvcc.reader import get
from nokv.mvcc.records import NO_TS, is_deletion
from nokv.mvcc.scan import scan
from nokv.mvcc.scan_index.range_index import RangeIndex
from nokv.proto.errors import ErrorDetail, KeyIsLocked
from nokv.proto.ids import LATEST, Ts, end_of_step
from nokv.proto.kv import (
    Claim,
    ClaimedItem,
    ConditionalWriteRequest,
    Mutation,
    MutationOp,
    OnePhaseReply,
    ScanReply,
    SequenceReply,
    SequenceRequest,
    name_at,
)
from nokv.proto.lanes import HIGH, LANE_BYTES, LAST, LOW, PRIORITY_MAX, USUAL, lane_end, rank_of
from nokv.proto.region import KEY_BYTES_MAX, prefix_end
from nokv.storage.engine import ColumnFamily, Engine, Reader
from nokv.storage.keys import TS_BYTES, decode_key, decode_ts, encode_bounds, encode_key, successor

SEARCHED_ITEMS_MAX: Final = 4096
"""Maximum number of items that a leader checks in a search for free items, at about 10 µs each."""
VISITED_MAX: Final = 2048
"""Maximum number of records that one scan of the search reads."""
CLAIMED_BYTES_MAX: Final = 1 << 20
"""A claim takes no further items once their values have this many bytes. The limit must be equal on all replicas."""

_PAGE: Final = 32
_ITEMS_PER_LANE: Final = 8
"""What the step to the next lane counts towards SEARCHED_ITEMS_MAX."""


def free_names(
    reader: Reader, request: SequenceRequest, after: bytes, ts: Ts, region_end: bytes, index: RangeIndex | None = None
) -> tuple[bytes, ...]:
    """The names of the first items that are due and free at `ts`, up to the claim's limit. Their ranks are above
    `after` (see nokv.proto.lanes)."""
    prefix = request.prefix
    claim = request.claim
    assert claim is not None
    if claim.listed_ts:
        ranked = sorted(request.names, key=rank_of)
        # A compiled generator expression would also check the names beyond the limit.
        offered = filter(lambda name: rank_of(name) > after and _is_free(reader, claim, name, ts, region_end), ranked)
        return tuple(sorted(islice(offered, claim.limit)))

    future = name_at(Ts(end_of_step(ts) + 1))
    names: list[bytes] = []
    searched = 0
    for first, last, lane_bytes in _searched_names(reader, prefix, after, future, region_end):
        start = prefix + first
        end = min(prefix + last, region_end or prefix + last)
        size = claim.limit + 3
        while start < end:
            if lane_bytes and (start := _skip_future_lanes(reader, prefix, start, end, ts, future, index)) >= end:
                break
            if searched >= SEARCHED_ITEMS_MAX:
                return tuple(names)
            page = unlocked_items(reader, start, end, ts, size, index)
            start = page.resume
            is_due = True
            for key, _value in page.pairs:
                name = key[len(prefix) :]
                is_due = name[lane_bytes:] < future
                if not is_due:
                    start = max(start, prefix + lane_end(name))
                elif _is_free(reader, claim, name, ts, region_end):
                    names.append(name)
                    if len(names) == claim.limit:
                        return tuple(names)
            if not page.more:
                break
            searched = searched + (size if is_due else _ITEMS_PER_LANE)
            size = 2 * size if is_due and size < _PAGE else size
    return tuple(names)


def _skip_future_lanes(
    reader: Reader, prefix: bytes, start: bytes, end: bytes, ts: Ts, future: bytes, index: RangeIndex | None
) -> bytes:
    """Move `start` past the lanes whose first item is not due. A lane takes one seek, or two if it begins with a run of
    deleted items, while a scan costs several times as much (ops/bench/scaling/queue_costs.py lanes)."""
    low, high = encode_bounds(start, end)
    for _ in range(PRIORITY_MAX):
        commit = reader.seek(ColumnFamily.WRITE, low)
        if commit and index is not None and is_deletion(commit[1]):
            behind = index.skip_up(commit[0][:-TS_BYTES], ts)
            commit = reader.seek(ColumnFamily.WRITE, min(behind, high)) if behind else commit
        if commit is None or commit[0] >= high:
            return end

        key = decode_key(commit[0][:-TS_BYTES])
        name = key[len(prefix) :]
        if name[LANE_BYTES:] < future:
            return key
        start = max(prefix + lane_end(name), successor(key))
        low, _high = encode_bounds(start, b"")
    return start


def _searched_names(
    reader: Reader, prefix: bytes, after: bytes, future: bytes, region_end: bytes
) -> list[tuple[bytes, bytes, int]]:
    """The ranges of names in the order of their ranks, each with the length of its lanes."""
    start = after + b"\0"
    usual = start if start > USUAL else USUAL, future, 0
    if has_no_records(reader, *encode_bounds(prefix, prefix + USUAL)):
        return [usual]
    ranges = [(max(start, HIGH), HIGH + LAST, LANE_BYTES), usual]
    if not region_end or region_end >= prefix + future:  # otherwise the next region may have items that go first
        ranges.append((start[1:] if start.startswith(LAST) else LOW, LOW + LAST, LANE_BYTES))
    return ranges


def unlocked_items(
    reader: Reader, start: bytes, end: bytes, ts: Ts, size: int, index: RangeIndex | None, dead_since: Ts = NO_TS
) -> ScanReply:
    """Read a page of item keys, without the items that are locked. `dead_since` is passed to `scan`."""
    read = partial(
        scan,
        reader,
        bytes_max=CLAIMED_BYTES_MAX,
        visited_max=VISITED_MAX,
        keys_only=True,
        index=index,
        dead_since=dead_since,
    )
    page = read(start, end, ts, size)
    if not isinstance(page, KeyIsLocked):
        return page
    before = read(start, page.key, ts, size)
    if isinstance(before, KeyIsLocked):
        return ScanReply((), True, page.key + b"\0")
    return before if before.more else ScanReply(before.pairs, True, page.key + b"\0")


def has_locks(reader: Reader, start: bytes, end: bytes) -> bool:
    """Whether a key of the range is locked."""
    return next(reader.scan(ColumnFamily.LOCK, *encode_bounds(start, end)), None) is not None


def write_sequence(
    engine: Engine, request: SequenceRequest, *, commit_ts: Ts, region_end: bytes, safe_point: Ts = NO_TS
) -> SequenceReply | ErrorDetail:
    """Append and claim at `commit_ts`.

    REQUIRES: as for a one-phase commit with conditions.
    """
    if (receipt := seek_commit(engine, encode_key(request.receipt), LATEST)) is not None:
        return SequenceReply(decode_ts(receipt[0]), None)
    claim = request.claim
    ts_limit = end_of_step(commit_ts)
    mutations = {request.receipt: Mutation(MutationOp.LOCK, request.receipt)}
    for suffix, value in request.appended:
        key = request.prefix + name_at(commit_ts) + suffix
        mutations[key] = Mutation(MutationOp.PUT, key, value)
    # The client has read the names of the items at `listed_ts`. If that is below the safe point, garbage collection may
    # have removed the records which show that an item was claimed and finished since. That item would look free, so the
    # request claims nothing.
    is_outdated = claim is not None and 0 < claim.listed_ts < safe_point
    claimed = [] if claim is None or is_outdated else _claimable(engine, request, claim, ts_limit, region_end)
    for _name, _value, marks in claimed:
        mutations |= {mark.key: mark for mark in marks}
    ticket = b""
    if claim is not None and (line := claim.line) is not None:
        if claimed and line.leaves:
            removal = line.removal()
            mutations[removal.key] = removal
        elif line.joins and not request.names and not has_locks(engine, request.prefix, prefix_end(request.prefix)):
            put = line.new_ticket(commit_ts)
            ticket = put.key
            mutations[ticket] = put
    write = ConditionalWriteRequest(request.epoch, tuple(mutations.values()), request.start_ts, blind=True)
    reply = one_phase(engine, write, commit_ts=commit_ts, ts_limit=ts_limit, safe_point=safe_point)
    if not isinstance(reply, OnePhaseReply):
        return reply
    items = [ClaimedItem(name, value, _updated(engine, marks, ts_limit)) for name, value, marks in claimed]
    return SequenceReply(reply.commit_ts, tuple(items), ticket)


def _claimable(
    reader: Reader, request: SequenceRequest, claim: Claim, ts: Ts, region_end: bytes
) -> list[tuple[bytes, bytes, list[Mutation]]]:
    """The names, values and marks of the proposed items that still exist and are free."""
    if claim.listed_ts:
        free = (name for name in request.names if _is_free(reader, claim, name, ts, region_end))
        return [(name, b"", claim.marks_of(name)) for name in free]
    size_bytes = 0
    found = []
    for name in request.names:
        commit = seek_commit(reader, encoded := encode_key(request.prefix + name), LATEST)
        if commit is None or decode_ts(commit[0]) > ts or reader.get(ColumnFamily.LOCK, encoded) is not None:
            continue
        _, value, _ = value_at(reader, encoded, commit, ts)
        if value is not None and _is_free(reader, claim, name, ts, region_end):
            found.append((name, value, claim.marks_of(name)))
            if (size_bytes := size_bytes + len(value)) >= CLAIMED_BYTES_MAX:
                break
    return found


def _is_free(reader: Reader, claim: Claim, name: bytes, ts: Ts, region_end: bytes) -> bool:
    """Whether an item can be claimed: this region can write all its marks, and no existing mark forbids the claim."""
    for mark in claim.marks:
        key = mark.prefix + name + mark.suffix
        if len(key) > KEY_BYTES_MAX or (region_end and key >= region_end):
            return False
    for prefix in claim.unless:
        found = get(reader, prefix + name, ts) if len(prefix + name) <= KEY_BYTES_MAX else None
        if found is None or isinstance(found, KeyIsLocked) or found.value is not None:
            return False
    if claim.listed_ts:
        for mark in claim.marks:
            commit = seek_commit(reader, encoded := encode_key(mark.prefix + name + mark.suffix), LATEST)
            if (commit and decode_ts(commit[0]) > claim.listed_ts) or reader.get(
                ColumnFamily.LOCK, encoded
            ) is not None:
                return False
    return all(is_empty(reader, prefix + name, prefix_end(prefix + name), ts) for prefix in claim.unless_prefixed)


def is_empty(reader: Reader, start: bytes, end: bytes, ts: Ts) -> bool:
    """Whether the range is known to have neither a lock nor a value at `ts`."""
    if has_no_records(reader, *encode_bounds(start, end)):
        return True
    if has_locks(reader, start, end):
        return False
    return scan(reader, start, end, ts, 1, bytes_max=1, visited_max=_PAGE, keys_only=True) == ScanReply(())


def _updated(reader: Reader, marks: list[Mutation], ts: Ts) -> tuple[bytes, ...]:
    found = [get(reader, mark.key, ts) for mark in marks if mark.op is MutationOp.UPDATE]
    return tuple([one.value or b"" for one in found if not isinstance(one, KeyIsLocked)])
