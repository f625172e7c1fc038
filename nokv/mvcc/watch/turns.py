"""Decides whether to wake a client that waits in line for an item of a sequence.

The leader decides again after each relevant change, so a waiter sends only one request, however often the line moves.

A woken client still has to claim the item, and the claim checks everything again. So a wrong wake-up is harmless, and
the decision needs no fresh timestamp. If the state of the sequence is unusual or too large, the reply tells the client
to read that state itself.
"""

from typing import Final, NamedTuple
from zlib import crc32

from nokv.mvcc.reader import get
from nokv.mvcc.scan import scan
from nokv.mvcc.scan_index.range_index import RangeIndex
from nokv.mvcc.sequence import CLAIMED_BYTES_MAX, VISITED_MAX, has_locks, unlocked_items
from nokv.proto.errors import KeyIsLocked
from nokv.proto.ids import LATEST, Ts, end_of_step, physical_ms
from nokv.proto.kv import NAME_DIGITS
from nokv.proto.lanes import PRIORITY_MAX, USUAL, lane_end, lane_of
from nokv.proto.region import KEY_BYTES_MAX
from nokv.proto.waiting.changes import AwaitChangeReply, AwaitChangeRequest, Turn
from nokv.storage.engine import Reader
from nokv.storage.keys import successor

PAGE_SIZES: Final = (8, 32, 128, 256, 512, 1024)
"""The sizes of the successive pages of one search for a free item. Most searches end at one of the first items."""
MUST_READ: Final = AwaitChangeReply(changed=True)


class Awaited(NamedTuple):
    """The keys whose next change may end a wait."""

    start: bytes
    end: bytes
    ignores_deletions: bool = False


def decide_turn(
    reader: Reader, request: AwaitChangeRequest, ts: Ts, index: RangeIndex | None = None
) -> AwaitChangeReply | Awaited:
    """Return the reply to a request that waits for its turn, or the keys for whose change it must go on waiting.

    `ts` is the newest timestamp that the leader knows.
    """
    turn = request.turn
    assert turn is not None
    ticket = turn.line + turn.ticket
    end = successor(ticket)
    page = scan(
        reader,
        turn.line,
        end,
        ts,
        2,
        bytes_max=CLAIMED_BYTES_MAX,
        visited_max=VISITED_MAX,
        reverse=True,
        keys_only=True,
        index=index,
    )
    if isinstance(page, KeyIsLocked) or not page.pairs or page.pairs[0][0] != ticket:
        return MUST_READ
    if turn.checks and has_locks(reader, request.start, request.end):
        return MUST_READ
    if len(page.pairs) == 1:
        return MUST_READ if page.more else _search_items(reader, request, turn, ts, index)
    if turn.checks:
        found = _search_items(reader, request, turn, ts, index)
        if isinstance(found, AwaitChangeReply) and found.changed:
            return MUST_READ
    return Awaited(page.pairs[1][0], end)


def _search_items(
    reader: Reader, request: AwaitChangeRequest, turn: Turn, ts: Ts, index: RangeIndex | None
) -> AwaitChangeReply | Awaited:
    """Search for a free item on behalf of the first waiter in the line.

    The search reads at LATEST, because a two-phase commit may have a timestamp above `ts`.
    """
    # `now` may come from the client, and may lie far in the future. The scan index would take it for the present time,
    # so the scans below get the leader's `ts` instead.
    now = max(ts, request.after_ts)
    due_ms = turn.until_ms
    start = request.start
    pages = 0
    skipped_lanes = 0
    while pages < len(PAGE_SIZES) and skipped_lanes <= 2 * PRIORITY_MAX:
        page = unlocked_items(reader, start, request.end, LATEST, PAGE_SIZES[pages], index, ts)
        start = page.resume
        is_due = True
        next_lane = b""
        for key, _value in page.pairs:
            if key < next_lane:
                continue
            name = key[len(request.start) :]
            due_ts = _due_ts(name)
            if due_ts is None or len(turn.claims + name) > KEY_BYTES_MAX:
                return MUST_READ
            claim = get(reader, turn.claims + name, LATEST)
            if isinstance(claim, KeyIsLocked):
                return MUST_READ
            is_due = due_ts <= end_of_step(now)
            if claim.value is None or 0 < claim.expire_ms <= physical_ms(now):
                return AwaitChangeReply(changed=True, free_item=crc32(name)) if is_due else MUST_READ
            if not is_due:
                due_ms = min(due_ms, physical_ms(due_ts) + 1)
                if name >= USUAL:  # the last lane
                    return _without_free_item(request, turn, due_ms)
                next_lane = request.start + lane_end(name)
                start = max(start, next_lane)
            elif claim.expire_ms:
                due_ms = min(due_ms, claim.expire_ms)
        if not page.more or start >= request.end:
            return _without_free_item(request, turn, due_ms)
        pages += is_due
        skipped_lanes += not is_due
    return MUST_READ


def _without_free_item(request: AwaitChangeRequest, turn: Turn, due_ms: int) -> AwaitChangeReply | Awaited:
    if due_ms < turn.until_ms:
        return AwaitChangeReply(changed=False, due_ms=due_ms)
    return Awaited(request.start, request.end, ignores_deletions=True)


def _due_ts(name: bytes) -> Ts | None:
    """The timestamp in an item's name, or None if the name has none."""
    try:
        return Ts(int(name.removeprefix(lane_of(name))[:NAME_DIGITS], 16))
    except ValueError:
        return None
