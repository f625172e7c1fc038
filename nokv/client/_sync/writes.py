# Generated from _async/writes.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""Writes: puts, deletes, and operations that the store evaluates.

A write inside one region takes one phase: one log entry commits it without locks. The start timestamp identifies the
write, so the store recognises a repeated request and returns the first outcome.

- A write that has read nothing is *prefetched* if possible: its start timestamp comes from a block (`write_ids.py`),
  and the leader asks the oracle. If the leader cannot do that, the write continues as a *plain* one.
- A write without an answer is repeated with the same start timestamp.
- A write gets a new start timestamp only if nothing was or will be written at the old one: after WriteConflict, or if
  the store has refused every attempt. A plain write with a TTL gets a new one whenever that is possible and time has
  passed. Regions may count the TTL from its start timestamp, so the timestamp must be recent. So does a write that
  has had a conflict: it would conflict again with each commit that it has waited for.
- Writes in several regions are transactions (`commits.py`), and so are those with more keys than one request may have.
- An error with an unknown outcome names the write by a key and the start timestamp of the last attempt. Every earlier
  attempt had the same timestamp, or is known to have written nothing.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, TypeVar

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from nokv.client._sync.protected_timestamps import ProtectedTimestamps
from nokv.client._sync.request_sender import RequestSender
from nokv.client._sync.transactions.commits import Commits
from nokv.client._sync.transactions.locks import LockResolver
from nokv.client._sync.transactions.reservations import Reservations
from nokv.client.batching.blocking_coalescer import BlockingCoalescer
from nokv.client.batching.blocking_oracle import BlockingOracle
from nokv.client.batching.write_ids import is_stale
from nokv.client.call_context import CallContext, Decode
from nokv.client.connections.blocking_net import RenewTimestamp
from nokv.client.connections.net import BuildBody
from nokv.client.errors import ConflictError, LimitError, NokvError, UnreachableError
from nokv.client.limits import Limits
from nokv.client.older_nodes import UnsupportedError
from nokv.client.routing.key_range import Cursor, KeyRange, ManyRegionsError
from nokv.client.routing.retry import OnRefusal
from nokv.client.transactions.commit_machine import BATCH_KEYS_MAX
from nokv.proto.errors import CommitTsTooLow, ErrorDetail, KeyIsLocked, ReadConflict, ServerIsBusy, WriteConflict
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import Ts
from nokv.proto.kv import (
    OVERTAKEN,
    PLAIN_KINDS,
    AtomicOp,
    AtomicReply,
    AtomicRequest,
    Condition,
    ConditionalWriteRequest,
    DeleteRangeReply,
    DeleteRangeRequest,
    GetReply,
    GetRequest,
    Mutation,
    MutationOp,
    OnePhaseReply,
    OnePhaseRequest,
    ScanReply,
    SequenceReply,
    SequenceRequest,
    Span,
    are_within,
)
from nokv.proto.region import Region, RegionEpoch

BATCHED_VALUE_BYTES_MAX: Final = 4096
"""Longer values are not batched: the request adds little to their cost, and messages stay short."""
DELETE_PAGE_KEYS: Final = 1000
"""Keys that one log entry deletes. This takes about 20 ms on each replica. Stores may stop earlier."""
CLEANUP_POLL_S: Final = 0.01
"""How often a large write checks whether its locks are gone."""

_PREFETCHED_KINDS: Final = {plain: prefetched for prefetched, plain in PLAIN_KINDS.items()}
_decode_one_phase: Final = msgspec.msgpack.Decoder(OnePhaseReply).decode
_decode_atomic: Final = msgspec.msgpack.Decoder(AtomicReply).decode
_decode_delete_range: Final = msgspec.msgpack.Decoder(DeleteRangeReply).decode
_CONDITIONAL: Final = int(Kind.KV_CONDITIONAL_WRITE)
_SEQUENCE: Final = int(Kind.KV_SEQUENCE)
_decode_sequence: Final = msgspec.msgpack.Decoder(SequenceReply).decode
_decode_get: Final = msgspec.msgpack.Decoder(GetReply).decode

T = TypeVar("T")


class PendingWrite:
    """Mutations of one call, and the start timestamp of the last request that had them."""

    __slots__ = ("mutations", "start_ts")

    def __init__(self, *mutations: Mutation) -> None:
        self.mutations = mutations
        self.start_ts = Ts(0)

    def identify(self, error: NokvError) -> None:
        """See `name_write`."""
        name_write(error, self.mutations[0].key, self.start_ts)


class _Attempts:
    """What the attempts of one request share. `key`: a key that all attempts so far have had."""

    __slots__ = ("has_ttl", "key", "start_ts")

    def __init__(self, key: bytes, *, has_ttl: bool) -> None:
        self.key = key
        self.has_ttl = has_ttl
        self.start_ts = Ts(0)


def _last_mutations(writes: Sequence[PendingWrite]) -> Sequence[Mutation]:
    """The last mutation of each key. An earlier write of a key shares the outcome of the write that replaces it."""
    if len(writes) == 1:
        return writes[0].mutations
    return list({mutation.key: mutation for write in writes for mutation in write.mutations}.values())


def name_write(error: NokvError, primary: bytes, start_ts: Ts) -> None:
    """Identify the write in its error, if the outcome is unknown."""
    if error.outcome == "unknown" and not error.start_ts:
        error.primary, error.start_ts = primary, start_ts


def check_size(mutations: Sequence[Mutation], limits: Limits) -> None:
    """Check the size of a write of many keys.

    Raises:
        LimitError: too many bytes. Or too many keys, if the nodes do not accept the requests of large transactions.
    """
    if len(mutations) > limits.txn_keys_max < BATCH_KEYS_MAX:
        raise LimitError("txn_keys_max", limits.txn_keys_max, len(mutations))
    size_bytes = sum(len(mutation.key) + len(mutation.value) for mutation in mutations)
    if size_bytes > limits.txn_bytes_max:
        error = LimitError("txn_bytes_max", limits.txn_bytes_max, size_bytes)
        error.add_note("client.loader writes any number of pairs, but not atomically.")
        raise error


class Writes:
    """Writes of one client."""

    def __init__(
        self,
        sender: RequestSender,
        oracle: BlockingOracle,
        resolver: LockResolver,
        reservations: Reservations,
        commits: Commits,
        protected: ProtectedTimestamps,
    ) -> None:
        self._net = sender.net
        self._session = sender.session
        self._sender = sender
        self._cache = sender.cache
        self._oracle = oracle
        self._ids = oracle.write_ids
        self._resolver = resolver
        self._reservations = reservations
        self._commits = commits
        self._protected = protected
        self._coalescer = BlockingCoalescer(sender.net, sender.cache, self._write_batch, self._write_one, writes=True)

    def write(self, ctx: CallContext, mutation: Mutation) -> None:
        """Commit a put or delete of one key, whatever the key held before.

        Raises:
            NokvError: see RequestSender.call.
        """
        pending = PendingWrite(mutation)
        try:
            if len(mutation.value) <= BATCHED_VALUE_BYTES_MAX:
                self._coalescer.submit(ctx, mutation.key, pending)
            else:
                self._write_one(ctx, pending)
        except NokvError as error:
            pending.identify(error)
            raise

    def write_many(self, ctx: CallContext, mutations: Sequence[Mutation]) -> None:
        """Commit mutations of distinct keys together, whatever the keys held before.

        This takes one phase if all keys lie in one region and fit into one request. Otherwise it is a transaction.

        Raises:
            CommitUnknownError: the transaction may be committed.
            NokvError: see RequestSender.call.
        """
        if len(mutations) > self._session.limits.txn_keys_max:
            self._write_large(ctx, mutations)
            return
        groups = self._sender.group_by_region(ctx, [mutation.key for mutation in mutations])
        if len(groups) == 1:
            pending = PendingWrite(*mutations)
            try:
                self._write_one(ctx, pending)
                return
            except ManyRegionsError:
                ctx.maybe_applied = False  # the region was split, and nothing was written before
            except NokvError as error:
                pending.identify(error)
                raise
        self._commits.write(ctx, mutations)

    def _write_large(self, ctx: CallContext, mutations: Sequence[Mutation]) -> None:
        """Commit more mutations than one request may have, in requests of up to BATCH_KEYS_MAX.

        This also waits until the locks are gone. Otherwise the next read of the keys would have to resolve them all.
        """
        machine = self._commits.write(ctx, mutations)
        while machine.has_cleanup and self._net.now() < ctx.deadline:
            self._net.sleep(CLEANUP_POLL_S)

    def atomic(
        self,
        ctx: CallContext,
        operation: AtomicOp,
        key: bytes,
        operand: bytes | None,
        expect: bytes | None = None,
        *,
        ttl_ms: int = 0,
    ) -> AtomicReply:
        """Read, change and write one key in one step at the store. With `ttl_ms` 0 the new value does not expire.

        Raises:
            WrongTypeError: the operation does not support the value.
            NokvError: see RequestSender.call.
        """
        write = _Attempts(key, has_ttl=ttl_ms > 0)

        def build(region: Region) -> bytes:
            return encode_body(AtomicRequest(region.epoch, operation, key, operand, write.start_ts, expect, ttl_ms))

        try:
            return self._commit(ctx, Kind.KV_ATOMIC, write, build, _decode_atomic)
        except NokvError as error:
            name_write(error, key, write.start_ts)
            raise

    def write_if(self, ctx: CallContext, write: PendingWrite, conditions: tuple[Condition, ...]) -> Ts:
        """Commit mutations in one request if the conditions hold. Returns the commit timestamp, or 0.

        Raises:
            NokvError: see RequestSender.call.
        """
        spans = [*[(mutation.key, None) for mutation in write.mutations], *[one.span for one in conditions]]

        def request_for(epoch: RegionEpoch) -> ConditionalWriteRequest:
            return ConditionalWriteRequest(epoch, write.mutations, write.start_ts, True, conditions=conditions)

        reply = self._stamped_only(ctx, _CONDITIONAL, write, spans, request_for, _decode_one_phase)
        return reply if isinstance(reply, int) else reply.commit_ts

    def sequence(self, ctx: CallContext, request: SequenceRequest) -> SequenceReply | None:
        """Send a request that lacks its epoch and start_ts. None: it has no effect.

        Raises:
            NokvError: see RequestSender.call.
        """
        write = PendingWrite(Mutation(MutationOp.LOCK, request.receipt))

        def request_for(epoch: RegionEpoch) -> SequenceRequest:
            return replace(request, epoch=epoch, start_ts=write.start_ts)

        reply = self._stamped_only(ctx, _SEQUENCE, write, request.spans, request_for, _decode_sequence)
        if isinstance(reply, int):
            return SequenceReply(reply, None) if reply else None
        return reply

    def settle(self, ctx: CallContext, write: PendingWrite) -> Ts:
        """The commit timestamp of a write whose call has ended. 0: it was not applied and never will be.

        Raises:
            NokvError: see RequestSender.call.
        """
        return self._find_outcome(ctx, (write.mutations[0].key,), write.start_ts) if write.start_ts else Ts(0)

    def delete_range(self, begin: Callable[[str], CallContext], wanted: KeyRange) -> int:
        """Delete the keys that the range has at one timestamp and that are not written after it. Returns their number.

        Each page is a separate write with its own deadline. All pages carry the timestamp of the first one. So keys
        that are written meanwhile stay, and a retried page recognises its own earlier deletes.

        Raises:
            NokvError: see RequestSender.call. Earlier pages have been deleted.
        """
        cursor = Cursor(wanted, reverse=False)
        start_ts = Ts(0)
        deleted = 0
        try:
            while not cursor.done:
                with begin("delete_range") as ctx:
                    if not start_ts:
                        start_ts = self._oracle.get_timestamp(ctx)
                        self._protected.protect(cursor, start_ts)
                    deleted += self._delete_page(ctx, cursor, start_ts)
        except NokvError as error:
            if deleted:
                error.outcome = "unknown"  # earlier pages have taken effect
            raise
        finally:
            self._protected.release(cursor)
        return deleted

    # ---- requests ---------------------------------------------------------------------------------------------------

    def _one_phase(
        self,
        ctx: CallContext,
        pending_writes: Callable[[], Sequence[PendingWrite]],
        on_refusal: OnRefusal | None = None,
    ) -> Ts:
        """Commit writes of keys of one region, whatever the keys held before. Returns the commit timestamp.

        `pending_writes` is called for each attempt. It may leave out writes whose callers have ended, but never adds
        one. So every earlier attempt had the keys of the last one, and the store recognises a retry by these keys.

        Raises:
            ManyRegionsError: the keys lie in several regions, and nothing was written.
            NokvError: see RequestSender.call.
        """
        first = _last_mutations(pending_writes())
        write = _Attempts(first[0].key, has_ttl=any(mutation.ttl_ms for mutation in first))
        writes: Sequence[PendingWrite] = ()

        def build(region: Region) -> bytes:
            nonlocal writes
            writes = pending_writes()
            mutations = _last_mutations(writes)
            write.key = mutations[0].key
            if not region.covers_all([mutation.key for mutation in mutations]):
                raise ManyRegionsError
            for one in writes:
                one.start_ts = write.start_ts
            return encode_body(OnePhaseRequest(region.epoch, tuple(mutations), write.start_ts, True))

        try:
            return (self._commit(ctx, Kind.KV_ONE_PHASE, write, build, _decode_one_phase, on_refusal)).commit_ts
        except ManyRegionsError:
            keys = (one.mutations[0].key for one in writes)
            if ctx.maybe_applied and (commit_ts := self._find_outcome(ctx, keys, write.start_ts)):
                return commit_ts
            raise

    def _stamped_only(
        self,
        ctx: CallContext,
        kind: int,
        write: PendingWrite,
        spans: list[Span],
        request_for: Callable[[RegionEpoch], Struct],
        decode: Decode[T],
    ) -> T | Ts:
        """Send a write that only one stamped request can express. If that request is refused or no longer possible,
        this returns the result of `settle`, and a transaction may do the work instead."""
        may_succeed_later = False

        def build(region: Region) -> bytes:
            if not are_within(spans, region.start, region.end):
                raise UnsupportedError
            return encode_body(request_for(region.epoch))

        def check(detail: ErrorDetail) -> None:
            nonlocal may_succeed_later
            may_succeed_later |= isinstance(detail, KeyIsLocked | CommitTsTooLow)
            if isinstance(detail, CommitTsTooLow | WriteConflict | ReadConflict):
                raise UnsupportedError
            self._check_prefetched(ctx, kind, None, detail)

        if not self._sender.older_nodes.allows(kind):
            return Ts(0)
        write.start_ts = self._ids.take() or self._oracle.get_timestamp(ctx, refill=True)
        try:
            try:
                return self._send(ctx, kind, write.mutations[0].key, build, decode, check)
            except UnsupportedError:
                return self.settle(ctx, write) if ctx.maybe_applied or may_succeed_later else Ts(0)
        except NokvError as error:
            if isinstance(error, UnreachableError):
                self._ids.drop()
            write.identify(ctx.failed(error))
            raise

    def _commit(
        self,
        ctx: CallContext,
        kind: int,
        write: _Attempts,
        build: BuildBody,
        decode: Decode[T],
        on_refusal: OnRefusal | None = None,
    ) -> T:
        """Send a write that has read nothing until it has a result: first with a prefetched start timestamp if there is
        one, then with new ones."""
        stamped = _PREFETCHED_KINDS[kind]
        may_prefetch = self._sender.older_nodes.allows(stamped)
        write.start_ts, has_conflicted = self._ids.take() if may_prefetch else Ts(0), False
        if not write.start_ts:
            write.start_ts = self._oracle.get_timestamp(ctx, refill=may_prefetch)
        else:
            refused = partial(self._check_prefetched, ctx, stamped, on_refusal)
            try:
                return self._send(ctx, stamped, write.key, build, decode, refused)
            except UnsupportedError:
                pass
            except ConflictError as conflict:
                has_conflicted = True
                self._pause_before_retry(ctx, conflict)
            except UnreachableError:
                self._ids.drop()  # if the oracle is down, later calls fail before they send a write
                raise
            self._continue_plain(ctx, write)

        def renew_timestamp() -> None:
            if not ctx.maybe_applied and (write.has_ttl or has_conflicted):
                write.start_ts = self._oracle.get_timestamp(ctx)

        while True:
            try:
                return self._send(
                    ctx, kind, write.key, build, decode, on_refusal, renew_timestamp=renew_timestamp
                )
            except ConflictError as conflict:
                has_conflicted = True
                self._pause_before_retry(ctx, conflict)
            write.start_ts = self._oracle.get_timestamp(ctx)

    def _check_prefetched(self, ctx: CallContext, kind: int, on_refusal: OnRefusal | None, detail: ErrorDetail) -> None:
        """See OnRefusal.

        Raises:
            UnsupportedError: the write may succeed if the client asks the oracle itself.
        """
        if on_refusal is not None:
            on_refusal(detail)
        self._sender.older_nodes.check(kind, detail)
        if is_stale(detail):
            self._ids.drop()
            if ctx.maybe_applied:
                return  # the region cannot tell the outcome of the earlier attempt
        elif not (isinstance(detail, ServerIsBusy) and detail.reason == OVERTAKEN):
            return
        raise UnsupportedError

    def _continue_plain(self, ctx: CallContext, write: _Attempts) -> None:
        """Prepare a prefetched write for attempts whose leader does not ask the oracle.

        If an attempt may have been applied, the write must keep its start timestamp. After a read at a new timestamp,
        all leaders of the key commit above that timestamp, as they would with a new start timestamp.
        """
        if not ctx.maybe_applied:
            write.start_ts = self._oracle.get_timestamp(ctx)
            return
        try:
            self._read_at_new_timestamp(ctx.child(ctx.name, self._net.now()), write.key)
        except NokvError as error:
            ctx.failed(error)  # the outcome is unknown
            raise

    def _write_one(self, ctx: CallContext, pending: PendingWrite) -> Ts:
        """Commit the mutations of one call in one region."""
        return self._one_phase(ctx, lambda: (pending,))

    def _write_batch(
        self, ctx: CallContext, pending_writes: Callable[[], tuple[PendingWrite, ...]], on_refusal: OnRefusal
    ) -> Mapping[bytes, Ts]:
        """Commit the mutations of concurrent calls in one region."""
        keys = [mutation.key for write in pending_writes() for mutation in write.mutations]
        return dict.fromkeys(keys, self._one_phase(ctx, pending_writes, on_refusal))

    def _find_outcome(self, ctx: CallContext, keys: Iterable[bytes], start_ts: Ts) -> Ts:
        """The commit timestamp of a one-phase request that cannot be repeated. 0: it was not applied and never will be.

        A key of each call is checked, because another user may have committed one of them with the same start_ts.
        """
        now_ts, commit_ts = self._oracle.get_timestamp(ctx), Ts(0)
        for key in dict.fromkeys(keys):
            status = self._resolver.ask(
                ctx, primary=key, start_ts=start_ts, read_ts=Ts(0), now_ts=now_ts, rollback_if_missing=True
            )
            if status is None or not status.commit_ts or commit_ts not in (0, status.commit_ts):
                return Ts(0)
            commit_ts = status.commit_ts
        return commit_ts

    def _delete_page(self, ctx: CallContext, cursor: Cursor, start_ts: Ts) -> int:
        requested = KeyRange(cursor.start, cursor.end)

        def build(region: Region) -> bytes:
            nonlocal requested
            requested = cursor.clip(region)
            return encode_body(
                DeleteRangeRequest(region.epoch, requested.start, requested.end, start_ts, DELETE_PAGE_KEYS)
            )

        while True:
            try:
                reply = self._send(ctx, Kind.KV_DELETE_RANGE, cursor.start, build, _decode_delete_range)
            except ConflictError as conflict:
                if not conflict.other_ts:
                    raise  # this start_ts was rolled back on the key, which no client does
                # Another transaction locked the key meanwhile without changing it. Its commit timestamp is above all
                # timestamps that the region's leader has seen. A new start_ts would also delete later writes, so keep
                # this one and advance the leader's timestamp with a read instead.
                self._pause_before_retry(ctx, conflict)
                self._read_at_new_timestamp(ctx, conflict.key)
            else:
                cursor.advance(requested, ScanReply((), reply.more, reply.resume))
                return reply.deleted

    def _read_at_new_timestamp(self, ctx: CallContext, key: bytes) -> None:
        """Read a key so that the leader of its region commits above a new timestamp from now on."""
        ts = self._oracle.get_timestamp(ctx)

        def build(region: Region) -> bytes:
            return encode_body(GetRequest(region.epoch, key, ts))

        self._send(ctx, Kind.KV_GET, key, build, _decode_get)

    def _send(
        self,
        ctx: CallContext,
        kind: int,
        key: bytes,
        build: BuildBody,
        decode: Decode[T],
        on_refusal: OnRefusal | None = None,
        *,
        renew_timestamp: RenewTimestamp | None = None,
    ) -> T:
        try:
            return self._sender.call(
                ctx,
                kind,
                self._cache.lookup,
                key,
                build,
                decode,
                on_refusal,
                resolve_lock=self._reservations.wait_for_lock,
                wait_for_reserved=self._reservations.wait_for_reserved,
                renew_timestamp=renew_timestamp,
            )
        finally:
            if ctx.reservation is not None:
                self._reservations.release(ctx.reservation)

    def _pause_before_retry(self, ctx: CallContext, conflict: ConflictError) -> None:
        """Wait after a conflict, which has written nothing."""
        delay_s = ctx.backoff()
        ctx.retrying(conflict, delay_s)
        self._sender.pause(ctx, delay_s)
