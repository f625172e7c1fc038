"""Scans: pairs in key order over any number of regions, fetched page by page.

A range may be larger than memory, and the program should get the first pair before the whole range is read.

- All pages are read at one timestamp, so a scan is one snapshot, however long it takes.
- Each page has its own deadline.
- The scan of a transaction merges the transaction's own writes into the stored pairs.
"""

import os
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from copy import copy
from functools import partial
from typing import Final

from nokv.client._async.protected_timestamps import ProtectedTimestamps
from nokv.client._async.reads import Reads
from nokv.client._async.transactions.txn_view import TxnView
from nokv.client.base.sole_user import SoleUser
from nokv.client.calls.call_context import CallContext
from nokv.client.connections.async_net import current_owner
from nokv.client.errors import WrongThreadError
from nokv.client.key_range import Cursor, KeyRange
from nokv.client.results import KV, ExpiringKV, pairs_of
from nokv.client.transactions.read_set import ReadSet, ScannedRange
from nokv.client.transactions.write_buffer import WriteBuffer
from nokv.proto.ids import Ts
from nokv.proto.kv import Mutation, ScanReply
from nokv.proto.table_keys import local_index_of

COUNT_PAGE: Final = 10_000
"""The `page` of a scan that is only counted. The limits of the cluster may shorten it."""
FIRST_COUNT_PAGE: Final = 500
"""The first pages are short, because a worker lets small calls pass a connection only after it has read such a page."""
COUNTED_REGIONS_MAX: Final = 8
"""The most regions in which a count has a request at the same time."""


class AsyncScan(AsyncIterator[KV]):
    """An iterator over the pairs of a `scan`, each a `KV`. Several tasks or threads may use it in turn."""

    def __init__(
        self,
        begin: Callable[[str], CallContext],
        reads: Reads,
        wanted: KeyRange,
        *,
        ts: Ts | None,
        limit: int | None,
        reverse: bool,
        keys_only: bool,
        page: int,
        holds: ProtectedTimestamps | None = None,
        check: Callable[[CallContext], Awaitable[None]] | None = None,
    ) -> None:
        """Without `ts`, the scan takes a new timestamp and protects it with `holds`. `check` runs before each page."""
        # Constant
        self._begin = begin
        self._reads = reads
        self._keys_only = keys_only
        self._page = page
        self._protected = holds
        self._check = check

        # Volatile
        self._ts = ts
        self._left = limit
        self._cursor = Cursor(wanted, reverse=reverse)
        self._buffer: deque[KV] = deque()
        self._pid = 0
        self._fetching = SoleUser()
        """The task or thread that waits for a page."""

    async def __anext__(self) -> KV:
        if self._pid != (pid := os.getpid()):
            if self._pid:
                raise WrongThreadError("this scan was begun before the fork: start a separate scan")
            self._pid = pid
        while not self._buffer:
            if not self._fetching.enter(current_owner()):
                raise WrongThreadError("another task or thread uses this scan at the same time: start a separate scan")
            try:
                if self._cursor.done or self._left == 0:
                    raise StopAsyncIteration
                await self._fetch()
            finally:
                self._fetching.leave()
        return self._buffer.popleft()

    async def _fetch(self) -> None:
        limit = self._page if self._left is None else min(self._page, self._left)
        before = copy(self._cursor), self._left
        try:
            reply = await self._read_page(limit)
            if self._left is not None:
                self._left -= len(reply.pairs)
            self._buffer.extend(pairs_of(reply))
        except BaseException:
            # A KeyboardInterrupt may come after the cursor has advanced, but before the page is in the buffer. Move the
            # cursor back, so that a program that continues the scan does not skip the page.
            if not self._buffer:
                self._cursor, self._left = before
            raise
        if self._protected is not None and (self._cursor.done or self._left == 0):
            self._protected.release(self)

    async def _read_page(self, limit: int) -> ScanReply:
        """Read the next page, and advance the cursor."""
        with self._begin("scan") as ctx:
            ts = await self._page_ts(ctx)
            return await self._reads.scan_page(ctx, self._cursor, limit=limit, ts=ts, keys_only=self._keys_only)

    async def _page_ts(self, ctx: CallContext) -> Ts:
        """The timestamp at which the next page may be read."""
        if self._ts is None:
            self._ts = await self._reads.oracle.get_timestamp(ctx)
            if self._protected is not None:
                self._protected.protect(self, self._ts, "scan")
        if self._check is not None:
            await self._check(ctx)
        return self._ts

    async def _count(self, records: bytes) -> int:
        """Let the workers count the pairs that are not fetched yet. REQUIRES: the scan ascends, and has no limit."""
        cursors = [] if self._cursor.done else [self._cursor]
        count = 0
        page = min(self._page, FIRST_COUNT_PAGE)
        try:
            while cursors:
                with self._begin("scan") as ctx:
                    ts = await self._page_ts(ctx)
                    last = cursors.pop()
                    parts = await self._reads.sender.parts_of(
                        ctx, KeyRange(last.start, last.end), COUNTED_REGIONS_MAX - len(cursors)
                    )
                    cursors += [Cursor(part, reverse=False) for part in parts]
                    count += await self._reads.count_pages(ctx, cursors, page, ts, records)
                cursors = [cursor for cursor in cursors if not cursor.done]
                page = self._page
        finally:
            if self._protected is not None:
                self._protected.release(self)
        return count

    def _take_fetched(self, limit: int | None = None) -> list[KV]:
        """Remove up to `limit` pairs that are already fetched."""
        buffer = self._buffer
        if limit is not None and limit < len(buffer):
            return [buffer.popleft() for _ in range(limit)]
        self._buffer = deque()
        return list(buffer)


class AsyncTxnScan(AsyncIterator[KV]):
    """An iterator over the pairs of a transaction's `scan`. Use it while the transaction is open.

    Each key appears once, in order. A put of the transaction replaces the stored pair, and a delete hides the pair.
    """

    def __init__(
        self,
        view: TxnView,
        reads: Reads,
        buffer: WriteBuffer,
        use: Callable[[], None],
        wanted: KeyRange,
        *,
        limit: int | None,
        reverse: bool,
        keys_only: bool,
        page: int,
        own_value: Callable[[Mutation], Awaitable[bytes | None]],
        reads_of_txn: ReadSet | None,
    ) -> None:
        """Create the scan.

        Args:
            use: raises an error if the transaction has ended, or if another task uses it.
            own_value: returns the value that a key has after a write of the transaction.
            reads_of_txn: receives the range that the scan has covered.
        """
        # Constant
        self._buffer = buffer
        self._use = use
        self._own_value = own_value
        self._scanned = ScannedRange(wanted, reverse=reverse)
        if reads_of_txn is not None:
            reads_of_txn.add_scan(self._scanned)
        self._is_recorded = reads_of_txn is not None
        self._reverse = reverse
        self._keys_only = keys_only
        # Each delete of the transaction may hide a stored pair, so request one extra pair per delete.
        page = page if limit is None else min(page, limit + buffer.deletes_in(wanted, reverse=reverse, limit=page))
        self._view = view
        self._scan = partial(AsyncScan, view.begin_call, reads, wanted, reverse=reverse, keys_only=keys_only, page=page)

        # Volatile
        self._stored: AsyncScan | None = None
        self._left = limit
        self._peeked: KV | None = None
        self._exhausted = False

    async def __anext__(self) -> KV:
        self._use()
        while self._left != 0:
            stored = await self._peek()
            own = self._buffer.next_written(self._scanned.rest, reverse=self._reverse)
            if stored is None and own is None:
                self._scanned.reached = None
                break
            pair = await self._merge(stored, own)
            if pair is not None:
                if self._left is not None:
                    self._left -= 1
                return pair
        raise StopAsyncIteration

    def _take_fetched(self) -> list[KV]:
        """Remove the fetched pairs, unless they must be merged with writes, or the commit depends on each of them."""
        if self._stored is None or self._peeked is not None or self._is_recorded:
            return []
        if self._buffer.next_written(self._scanned.rest, reverse=self._reverse) is not None:
            return []
        pairs = self._stored._take_fetched(self._left)
        if pairs:
            self._scanned.advance(pairs[-1].key)
        for pair in pairs:
            if type(pair) is ExpiringKV:
                self._view.note_expiring(pair.key)
        if self._left is not None:
            self._left -= len(pairs)
        return pairs

    async def _peek(self) -> KV | None:
        """The next stored pair, or None after the last one."""
        if self._peeked is None and not self._exhausted and not self._scanned.rest.is_empty:
            if self._stored is None:
                await self._view.start()
                self._stored = self._scan(ts=self._view.ts, limit=None)
            self._peeked = await anext(self._stored, None)
            self._exhausted = self._peeked is None
        return self._peeked

    async def _merge(self, stored: KV | None, own: Mutation | None) -> KV | None:
        """Take the stored pair or the buffered write, whichever comes first, and advance. Returns None for a delete."""
        if own is None or (stored is not None and (stored.key > own.key if self._reverse else stored.key < own.key)):
            assert stored is not None
            self._peeked = None
            self._scanned.advance(stored.key)
            if type(stored) is ExpiringKV:
                self._view.note_expiring(stored.key)
            return stored
        value = await self._own_value(own)
        if stored is not None and stored.key == own.key:
            self._peeked = None
        self._scanned.advance(own.key)
        return None if value is None else KV(own.key, b"" if self._keys_only else value)


def take_fetched(pairs: AsyncIterator[KV]) -> list[KV]:
    """Remove the next pairs of a scan that need no request. This is much faster than iterating over them."""
    return pairs._take_fetched() if isinstance(pairs, AsyncScan | AsyncTxnScan) else []


async def next_page(scan: AsyncScan) -> list[tuple[bytes, bytes, int]] | None:
    """Key, value and expiry time (0: never) of the pairs of the next page, or None after the last page.

    REQUIRES: the scan belongs to a snapshot, has no limit, and is not iterated.
    """
    if scan._cursor.done:
        return None
    reply = await scan._read_page(scan._page)
    page = [(key, value or b"", 0) for key, value in reply.pairs]
    for at, expire_ms in reply.expiries:
        if 0 <= at < len(page):
            page[at] = page[at][0], page[at][1], expire_ms
    return page


async def has_expiring(scan: AsyncScan) -> bool:
    """Whether any value of a scan expires. The workers skip ranges without expiries. REQUIRES: as for `next_page`."""
    while not scan._cursor.done:
        with scan._begin("scan") as ctx:
            ts = await scan._page_ts(ctx)
            reply = await scan._reads.scan_page(ctx, scan._cursor, limit=1, ts=ts, keys_only=True, expiring_only=True)
        if reply.pairs:
            return True
    return False


async def count_pairs(pairs: AsyncIterator[KV], records: bytes = b"") -> int:
    """The number of pairs of a new scan, which must not be used afterwards.

    The workers count a plain scan of a client or a snapshot, in several regions at once. Any other scan is iterated.
    If `records` is the prefix of a table's records, entries of local indexes are not counted.
    """
    if type(pairs) is AsyncScan and pairs._left is None and not (pairs._cursor.reverse or pairs._buffer):
        return await pairs._count(records)
    count = 0
    async for first in pairs:
        page = (first, *take_fetched(pairs))
        count += sum(not local_index_of(pair.key, records) for pair in page) if records else len(page)
    return count
