"""Deletes a range page by page. Each page is a separate write with its own deadline.

- All pages carry one timestamp. So keys that are written meanwhile stay, and a retried page recognises its own deletes.
- A replica must visit every recently deleted key of a page, because its index of empty ranges is not replicated. A
  scan can use that index. So when a page has met many deleted keys, a scan finds the start of the next page.
"""

from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Final

from nokv.client._async.protected_timestamps import ProtectedTimestamps
from nokv.client._async.request_sender import DECODERS
from nokv.client._async.transactions.one_phase import CommitParts
from nokv.client.background.async_lanes import AsyncLanes
from nokv.client.calls.call_context import CallContext
from nokv.client.compound import CompoundCall
from nokv.client.connections.net import BuildBody
from nokv.client.errors import ConflictError, NokvError, Part, PermissionDeniedError
from nokv.client.key_range import Cursor, KeyRange
from nokv.client.outcome import Event, Outcome
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import Ts
from nokv.proto.kv import DeleteRangeReply, DeleteRangeRequest, ScanReply
from nokv.proto.region import Region

DELETE_PAGE_KEYS: Final = 1000
"""Keys that one log entry deletes. This takes about 5 ms on each replica. Stores may stop earlier."""


class _Deletion(CompoundCall):
    """One call of `delete_range`."""

    def __init__(self, begin: Callable[[str], CallContext], wanted: KeyRange, lanes: AsyncLanes) -> None:
        super().__init__(remedy="call delete_range again to remove the rest")
        self.begin: Final = begin
        self.wanted: Final = wanted
        self.lanes: Final = lanes
        self.ts = Ts(0)
        self.counts: Final[list[int]] = []
        """The deleted keys of each finished part."""
        self.may_read = True
        """Whether scans are allowed. A user may have only the permission to write."""


class RangeDeletions:
    """The calls of `delete_range` of one client."""

    def __init__(self, parts: CommitParts, protected: ProtectedTimestamps) -> None:
        self._parts = parts
        self._sender = parts.sender
        self._protected = protected
        self._deleted_from: bytes | None = None
        """The start of the last range that needed several pages. A retention job deletes from there again."""

    async def delete(self, begin: Callable[[str], CallContext], wanted: KeyRange, concurrency: int) -> int:
        """Delete the keys that the range has at one timestamp and that are not written after it. Returns their number.

        Raises:
            NokvError: see RequestSender.call. Earlier pages have been deleted.
        """
        deletion = _Deletion(begin, wanted, AsyncLanes(self._sender.net, concurrency))
        try:
            with deletion:
                if concurrency == 1:
                    await self._delete_part(deletion, wanted)
                else:
                    with begin("delete_range") as ctx:
                        await self._start(ctx, deletion)
                        parts = await self._sender.parts_of(ctx, wanted)
                    await deletion.lanes.run(partial(self._delete_part, deletion), parts)
        finally:
            self._protected.release(deletion)
        return sum(deletion.counts)

    async def _start(self, ctx: CallContext, deletion: _Deletion) -> None:
        if not deletion.ts:
            deletion.ts = await self._parts.oracle.get_timestamp(ctx)
            self._protected.protect(deletion, deletion.ts, "delete_range")

    async def _delete_part(self, deletion: _Deletion, part: KeyRange) -> None:
        cursor = Cursor(part, reverse=False)
        skips = part.start == self._deleted_from
        count = 0
        while not (cursor.done or deletion.lanes.is_ending):
            try:
                with deletion.begin("delete_range") as ctx:
                    await self._start(ctx, deletion)
                    if skips and deletion.may_read and await self._skip(ctx, deletion, cursor):
                        continue
                    reply = await self._delete_page(ctx, deletion, cursor)
            except NokvError as error:
                deletion.note_failure(error, Part())  # only the first error of the lanes leaves the call
                raise

            count += reply.deleted
            skips = reply.more and reply.deleted < DELETE_PAGE_KEYS
            if reply.deleted:
                deletion.note_applied()
            if reply.more:
                self._deleted_from = deletion.wanted.start
        deletion.counts.append(count)

    async def _skip(self, ctx: CallContext, deletion: _Deletion, cursor: Cursor) -> bool:
        """Advance the cursor by one page of a scan, up to the next key with a value. Returns whether there was none."""
        own = ctx.child(ctx.name, self._sender.net.now())
        ahead = copy(cursor)
        try:
            reply = await self._parts.reads.scan_page(own, ahead, limit=1, ts=deletion.ts, keys_only=True)
        except PermissionDeniedError:
            deletion.may_read = False
            return False
        if reply.pairs:
            cursor.start = reply.pairs[0][0]
            return False
        cursor.start = ahead.start
        cursor.done = ahead.done
        return True

    async def _delete_page(self, ctx: CallContext, deletion: _Deletion, cursor: Cursor) -> DeleteRangeReply:
        requested = KeyRange(cursor.start, cursor.end)

        def build(region: Region) -> bytes:
            nonlocal requested
            requested = cursor.clip(region)
            return encode_body(
                DeleteRangeRequest(region.epoch, requested.start, requested.end, deletion.ts, DELETE_PAGE_KEYS)
            )

        while True:
            try:
                reply = await self._delete_in_turn(ctx, deletion, cursor.start, build)
            except ConflictError as conflict:
                if not conflict.other_ts:
                    # Our start_ts was rolled back on the key, so a retry cannot succeed. No client normally causes
                    # this.
                    raise
                # Another transaction has locked the key and committed without changing it. The delete must commit above
                # that transaction, but the leader has not seen such a high timestamp yet. So read the key at a new
                # timestamp, and try again. Keep the old start_ts, because a new one would also delete keys that were
                # written after this call began.
                await self._sender.back_off(ctx, conflict)
                await self._parts.reads.raise_commit_floor(ctx, conflict.key)
            else:
                cursor.advance(requested, ScanReply((), reply.more, reply.resume))
                return reply

    async def _delete_in_turn(
        self, ctx: CallContext, deletion: _Deletion, start: bytes, build: BuildBody
    ) -> DeleteRangeReply:
        """Send the request for one page until it has a reply. It queues for locked and reserved keys."""
        sender = self._sender
        try:
            while True:
                leader = await sender.find_leader(ctx, sender.cache.lookup, start)
                result = await sender.attempt(ctx, Kind.KV_DELETE_RANGE, leader, build)
                if isinstance(result, bytes):
                    if ctx.progress.outcome is Outcome.UNKNOWN:  # the unanswered request may delete further keys
                        deletion.note_applied()
                    ctx.progress.note(Event.PART_APPLIED)  # also if the reply is unreadable
                    reply: DeleteRangeReply = ctx.decode(DECODERS[Kind.KV_DELETE_RANGE], result)
                    return reply
                await self._parts.reservations.wait_for_turn(ctx, result)
        finally:
            self._parts.reservations.end_turn(ctx)
