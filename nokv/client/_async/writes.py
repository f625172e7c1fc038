"""The writes of a client that need more than a call of `Commits.commit`.

- Concurrent puts and deletes of single keys share a request.
- Atomic operations and sequences return results. Their requests are sent like every other commit in one request.
- A range is deleted page by page.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from nokv.client._async.protected_timestamps import ProtectedTimestamps
from nokv.client._async.request_sender import DECODERS
from nokv.client._async.transactions.commits import Commits
from nokv.client._async.transactions.one_phase import CommitParts, OnePhaseCommit, Reply
from nokv.client.batching.async_coalescer import AsyncCoalescer
from nokv.client.calls.call_context import CallContext
from nokv.client.compound import CompoundCall
from nokv.client.connections.net import BuildBody
from nokv.client.errors import ConflictError, NokvError
from nokv.client.key_range import Cursor, KeyRange, ManyRegionsError
from nokv.client.outcome import Event, Progress
from nokv.client.routing.retry import OnRefusal, WriteStep
from nokv.client.transactions.commit_attempt import CommitAttempt
from nokv.client.transactions.write import Declined, Write
from nokv.proto.errors import ErrorDetail
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import Ts
from nokv.proto.kv import (
    AtomicOp,
    AtomicReply,
    AtomicRequest,
    Claim,
    DeleteRangeReply,
    DeleteRangeRequest,
    Mutation,
    MutationOp,
    ScanReply,
    SequenceReply,
    SequenceRequest,
)
from nokv.proto.region import Region, RegionEpoch

BATCHED_VALUE_BYTES_MAX: Final = 4096
"""Longer values are not batched: a separate request adds little to their cost, and a batch would be a long message."""
DELETE_PAGE_KEYS: Final = 1000
"""Keys that one log entry deletes. This takes about 20 ms on each replica. Stores may stop earlier."""

_NO_EPOCH: Final = RegionEpoch(0, 0)


class _BatchCommit(OnePhaseCommit):
    """Commits the single writes of concurrent calls in one request.

    A retry leaves out the calls that have ended, but never adds a call. So the keys of a retry were part of every
    earlier request, and the store recognises the retry by these keys.
    """

    def __init__(
        self, parts: CommitParts, ctx: CallContext, pending: Callable[[], Sequence[Write]], on_refusal: OnRefusal
    ) -> None:
        super().__init__(parts, ctx, CommitAttempt([write.mutations[0] for write in pending()]), Progress())
        self._pending = pending
        self._on_refusal = on_refusal

    def _build(self, region: Region) -> bytes | None:
        last = {}  # an earlier write of a key shares the outcome of the write that replaces it
        for write in self._pending():
            last[write.mutations[0].key] = write.mutations[0]
            write.progress.start_ts = self._progress.start_ts
        self._attempt = CommitAttempt(list(last.values()))
        return super()._build(region)

    def _step_after(self, refusal: ErrorDetail) -> WriteStep:
        self._on_refusal(refusal)
        return super()._step_after(refusal)

    def _primaries(self) -> Iterable[bytes]:
        return [mutation.key for mutation in self._attempt.mutations]


class Writes:
    """Writes of one client."""

    def __init__(self, parts: CommitParts, commits: Commits, protected: ProtectedTimestamps) -> None:
        self._parts = parts
        self._sender = sender = parts.sender
        self._commits = commits
        self._protected = protected
        self._coalescer = AsyncCoalescer(sender.net, sender.cache, self._write_batch, commits.commit, writes=True)

    async def write(self, ctx: CallContext, *mutations: Mutation) -> None:
        """Commit puts and deletes, whatever the keys held before. Raises as `Commits.commit`."""
        write = Write(mutations)
        try:
            if len(mutations) == 1 and len(mutations[0].value) <= BATCHED_VALUE_BYTES_MAX:
                await self._coalescer.submit(ctx, mutations[0].key, write)
            else:
                await self._commits.commit(ctx, write)
        except NokvError as error:
            write.identify(error)
            raise

    async def atomic(
        self,
        ctx: CallContext,
        op: AtomicOp,
        key: bytes,
        operand: bytes | None,
        expect: bytes | None = None,
        ttl_ms: int = 0,
    ) -> AtomicReply:
        """Read, change and write one key in one step at the store. With `ttl_ms` 0 the new value does not expire.

        Raises:
            WrongTypeError: the operation does not support the value.
            NokvError: see RequestSender.call.
        """
        reply = await self._operate(ctx, key, AtomicRequest(_NO_EPOCH, op, key, operand, Ts(0), expect, ttl_ms), ttl_ms)
        assert isinstance(reply, AtomicReply), "all nodes accept the request, and one key lies in one region"
        return reply

    async def sequence(
        self,
        ctx: CallContext,
        receipt: bytes,
        prefix: bytes,
        items: Sequence[tuple[bytes, bytes]],
        claim: Claim | None,
        names: Sequence[bytes] = (),
    ) -> SequenceReply | Declined:
        """Append to a sequence, or claim its first items. Raises as `RequestSender.call`."""
        reply = await self._operate(
            ctx, receipt, SequenceRequest(_NO_EPOCH, receipt, Ts(0), prefix, tuple(items), claim, tuple(names))
        )
        return reply if isinstance(reply, SequenceReply | Declined) else SequenceReply(reply.commit_ts, None)

    async def delete_range(self, begin: Callable[[str], CallContext], wanted: KeyRange) -> int:
        """Delete the keys that the range has at one timestamp and that are not written after it. Returns their number.

        Each page is a separate write with its own deadline. All pages carry the timestamp of the first page. So keys
        that are written meanwhile stay, and a retried page recognises its own earlier deletes.

        Raises:
            NokvError: see RequestSender.call. Earlier pages have been deleted.
        """
        cursor = Cursor(wanted, reverse=False)
        start_ts = Ts(0)
        deleted = 0
        try:
            with CompoundCall(remedy="call delete_range again to remove the rest") as call:
                while not cursor.done:
                    with begin("delete_range") as ctx:
                        if not start_ts:
                            start_ts = await self._parts.oracle.get_timestamp(ctx)
                            self._protected.protect(cursor, start_ts, "delete_range")
                        deleted += await self._delete_page(ctx, cursor, start_ts)
                    if deleted:
                        call.note_applied()
        finally:
            self._protected.release(cursor)
        return deleted

    # ---- requests ---------------------------------------------------------------------------------------------------

    async def _operate(
        self, ctx: CallContext, primary: bytes, body: AtomicRequest | SequenceRequest, ttl_ms: int = 0
    ) -> Reply | Declined:
        write = Write((Mutation(MutationOp.LOCK, primary, b"", ttl_ms),))
        attempt = CommitAttempt(write.mutations, operation=body)
        try:
            return await OnePhaseCommit(self._parts, ctx, attempt, write.progress).run()
        except NokvError as error:
            write.identify(error)
            raise

    async def _write_batch(
        self, ctx: CallContext, pending: Callable[[], tuple[Write, ...]], on_refusal: OnRefusal
    ) -> Mapping[bytes, Ts]:
        keys = [write.mutations[0].key for write in pending()]
        if isinstance(reply := await _BatchCommit(self._parts, ctx, pending, on_refusal).run(), Declined):
            raise ManyRegionsError
        return dict.fromkeys(keys, reply.commit_ts)

    async def _delete_page(self, ctx: CallContext, cursor: Cursor, start_ts: Ts) -> int:
        requested = KeyRange(cursor.start, cursor.end)

        def build(region: Region) -> bytes:
            nonlocal requested
            requested = cursor.clip(region)
            return encode_body(
                DeleteRangeRequest(region.epoch, requested.start, requested.end, start_ts, DELETE_PAGE_KEYS)
            )

        while True:
            try:
                reply = await self._delete_in_turn(ctx, cursor.start, build)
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
                return reply.deleted

    async def _delete_in_turn(self, ctx: CallContext, start: bytes, build: BuildBody) -> DeleteRangeReply:
        """Send the request for one page until it has a reply. It queues for locked and reserved keys."""
        sender = self._sender
        try:
            while True:
                leader = await sender.find_leader(ctx, sender.cache.lookup, start)
                result = await sender.attempt(ctx, Kind.KV_DELETE_RANGE, leader, build)
                if isinstance(result, bytes):
                    ctx.progress.note(Event.PART_APPLIED)  # also if the reply is unreadable
                    reply: DeleteRangeReply = ctx.decode(DECODERS[Kind.KV_DELETE_RANGE], result)
                    return reply
                await self._parts.reservations.wait_for_turn(ctx, result)
        finally:
            self._parts.reservations.end_turn(ctx)
