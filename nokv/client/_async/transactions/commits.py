"""Brings a `Write` to its regions. `choose_protocol` selects the protocol; writes.py has the writes that bypass it.

The region cache tells which region has each key, and the sender delivers each request to the leader of that region.
The first key of a write is its *primary*. A *blind* write has no snapshot, because its caller has read nothing. A write
may depend on *stable* keys, which seldom change, such as the definition of a table.

1. If all keys of the write lie in one region, **one request** checks and commits it (one_phase.py). Stable keys in
   other regions do not count while the leader has leases on their values (nokv.workers.transactions.value_leases).
2. Otherwise the write takes the **general protocol**. A write within one region also takes this protocol if it is too
   large for one log entry, or if an older data format cannot check its conditions:

   a. A blind write takes a snapshot. The conditions are read at the snapshot, unless steps b and c can check them.
   b. The keys outside the primary's region are locked, in all regions at once.
   c. The primary's region commits its own keys in one request. This decides the write, and the caller returns.
   d. The leader of the primary's region asks the other regions to turn their locks into commit records. For a large
      write or an older data format, the client does this in the background (background_commits.py).

   The write instead locks all keys and commits in two phases if it is too large, if step b has to wait, or if it has
   atomic updates or serializable reads outside the primary's region. `CommitMachine` chooses the requests.

For example, `put_many({b"a": 1, b"z": 2})` with a border at "m" takes a timestamp, locks "z", commits "a", and returns.

Concurrent blind writes with conditions, such as inserts, first try steps b to d as one transaction. They then share its
requests and locks (`python -m ops.bench.scaling`, load `global`). After a refusal, each write continues by itself.

After a conflict, a write that depends on its snapshot fails, so that the caller reads again. The client repeats all
other writes itself. outcome.py tracks whether a write may be applied.

A write may have a *fence*: a function that raises an error if the caller no longer wants the write. The commit
timestamp is at most FENCE_S after the last call of the fence, however long the client pauses. So a delayed write never
replaces a later write.

- A commit in one request takes a timestamp, calls the fence, and sets `commit_before`. If the request misses this
  limit, the write is repeated in two phases, so that even a slow cluster commits the write.
- A commit in two phases calls the fence when it has its locks and its commit timestamp. A later writer or snapshot
  waits for the commit, rolls it back, or forces it to take a new timestamp. Only a plain get of the primary ignores the
  lock, and returns the earlier value.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from nokv.client._async.admin.data_format import request_format
from nokv.client._async.lookups import Lookups
from nokv.client._async.transactions.background_commits import BackgroundCommits
from nokv.client._async.transactions.one_phase import CommitParts, OnePhaseCommit
from nokv.client.batching.async_coalescer import AsyncCoalescer
from nokv.client.calls.call_context import CallContext
from nokv.client.calls.contention import MANY_KEYS, Reservation
from nokv.client.errors import (
    AlreadyExistsError,
    CommitUnknownError,
    ConflictError,
    LockedError,
    NokvError,
    SnapshotTooOldError,
    error_of,
)
from nokv.client.hooks import Hooks
from nokv.client.key_range import KeyRange
from nokv.client.lookup import Query
from nokv.client.outcome import Event, Outcome, report
from nokv.client.routing.retry import OnRefusal, RegionRequest, is_temporary, needs_format
from nokv.client.transactions.commit_machine import HEARTBEAT_MS, CommitMachine, Phase
from nokv.client.transactions.precedence import Precedence
from nokv.client.transactions.protocols import CommitProtocol, choose_protocol
from nokv.client.transactions.write import (
    BATCH_BYTES_MAX,
    ConditionError,
    Declined,
    Fence,
    LateCommitError,
    Write,
    joined,
)
from nokv.proto.errors import ErrorDetail, KeyIsLocked, OutcomeUnknown
from nokv.proto.formats import CONDITIONS_FORMAT, EXPIRY_FORMAT, SECONDARIES_FORMAT
from nokv.proto.frame import Kind
from nokv.proto.ids import RegionId, Ts, physical_ms, repeated_start_ts, ts_of
from nokv.proto.kv import SECONDARIES_MAX, Condition, OnePhaseReply, OnePhaseRequest, PrewriteUpdatesRequest, Until
from nokv.proto.region import Region

EXPECTED_DELAY_MS_MAX: Final = 1000
"""The upper limit of `expected_delay_ms`. A longer delay comes from a failure, and says nothing about the next
commit."""

RECENT_S: Final = 0.25
"""A prefetched timestamp may serve as a snapshot only up to this age. Other clients compute the age of a lock from its
start timestamp. And older transactions have precedence, so a write with an old timestamp would overtake the
reservations of these clients."""
FENCE_S: Final = 1.5
"""The time limit of a fenced commit in one request. It is below the usual timeouts of programs that wait for the
caller, such as the Redis clients of a gateway."""
_FENCE_SPAN: Final = ts_of(int(FENCE_S * 1000))


class Commits:
    """The commits of one client."""

    def __init__(
        self,
        parts: CommitParts,
        lookups: Lookups,
        hooks: Sequence[Hooks],
        unknown: Callable[[CallContext, Write], NokvError],
    ) -> None:
        """`unknown` makes the CommitUnknownError for a write."""
        self._parts = parts
        self._sender = parts.sender
        self._now = parts.sender.net.now
        self._lookups = lookups
        self._hooks = hooks
        self._unknown = unknown
        self._background = BackgroundCommits(parts.sender, parts.resolver)
        self._coalescer: AsyncCoalescer[Write, None] = AsyncCoalescer(
            parts.sender.net, parts.sender.cache, self._try_together, self._try_alone, writes=True
        )
        self.expected_delay_ms = 0
        """How much later than requested the values of the last `_commit_with_ttls` expire. The next commit is expected
        to have the same delay."""

    async def commit(self, ctx: CallContext, write: Write) -> Ts:
        """Commit a write, and return its commit timestamp. `write.progress` has the outcome, also if this raises.

        Raises:
            ConditionError: a condition does not hold.
            ConflictError, LockedError: the write has a snapshot, and another transaction has won (precedence.py).
            NokvError: `outcome` says whether the write may be applied.
        """
        if self._sender.session.limits.data_format < EXPIRY_FORMAT and write.names_expiry and not write.progress.ttl_ts:
            return await self._commit_with_ttls(ctx, write)
        if write.fence is not None:
            write = await self._fenced(ctx, write, write.fence)
        try:
            await self._send(ctx, await self._with_leases(ctx, write) if write.stable else write)
        except LateCommitError:
            write = replace(write, snapshot_ts=repeated_start_ts(write.snapshot_ts))
            if write.fence is None:
                await self._send(ctx, write)
            else:
                write.fence(is_late=True)
                await self._send(ctx, write, Declined.TOO_LATE)
        except (ConflictError, LockedError) as conflict:
            if write.yields or not write.has_only_updates:
                raise
            await self._sender.back_off(ctx, conflict)
            await self._send(ctx, replace(write, snapshot_ts=Ts(0)))
        return write.progress.commit_ts

    async def commit_transaction(
        self, ctx: CallContext, write: Write, check: Callable[[], None] | None = None, *, one_request: bool = False
    ) -> Ts:
        """Run `commit` as a whole call: hooks see a transaction, and each unknown outcome raises CommitUnknownError.

        `check` runs first. With `one_request`, a write that needs the general protocol has no effect and returns 0.
        """
        if write.progress.commit_ts:
            write.progress.note(Event.REUSED)
        try:
            with ctx:
                if check is not None:
                    check()
                try:
                    await (OnePhaseCommit(self._parts, ctx, write).run() if one_request else self.commit(ctx, write))
                    return write.progress.commit_ts
                except NokvError as error:
                    if error.outcome != "unknown" or isinstance(error, CommitUnknownError):
                        raise
                    raise self._unknown(ctx, write) from error
        finally:
            if write.progress.start_ts:
                for hook in self._hooks:
                    hook.commit(
                        write.progress.start_ts, write.progress.state, self._now() - (write.begun_s or ctx.started)
                    )

    async def commit_some(self, ctx: CallContext, writes: Sequence[Write]) -> None:
        """Commit at least one of several blind puts of distinct keys. Each is tried once, all at the same time.

        After an exception, requests may be in flight. The caller must record that it abandons them.

        Raises:
            NokvError: as `commit`.
        """
        sender = self._sender
        new_ts = await self._parts.oracle.get_timestamp(ctx)
        requests = []
        sent = []
        for write in writes:
            route = sender.cache.lookup(write.mutations[0].key)
            progress = write.progress
            if route is not None and write.lies_in(route.region):
                if progress.outcome is not Outcome.UNKNOWN:
                    progress.start_ts = new_ts
                progress.note(Event.SENT)
                body = OnePhaseRequest(route.region.epoch, tuple(write.mutations), progress.start_ts, True)
                requests.append(RegionRequest(Kind.KV_ONE_PHASE, route, body))
                sent.append(progress)

        for progress, exchange in zip(sent, await sender.send_all(ctx, requests), strict=True):
            if isinstance(exchange.result, OnePhaseReply):
                progress.decide(exchange.result.commit_ts)
            else:
                progress.note(Event.LOST if isinstance(exchange.result, OutcomeUnknown) else Event.REFUSED)
        if not any(write.progress.commit_ts for write in writes):
            await self.commit(ctx, writes[0])

    async def check(self, ctx: CallContext, conditions: Sequence[Condition], ts: Ts, stable: bytes = b"") -> Ts:
        """Check conditions by reading their keys at `ts`, and return the timestamp of the read.

        If `ts` is 0, the read takes a new timestamp. `stable` is passed on as `Query.stable`.

        Raises:
            ConditionError: a condition does not hold.
            NokvError: a request has failed.
        """
        begin = partial(ctx.child, ctx.name, self._now())
        keys = [one.key for one in conditions if one.end is None]
        found = await self._lookups.read(begin, Query(list(dict.fromkeys(keys)), stable=stable), ts)
        for one in conditions:
            if one.end is None:
                holds = one.holds_for(found.values[one.key], found.expiries.get(one.key) or 0)
            else:
                holds = not (await self._lookups.read(begin, Query((), KeyRange(one.key, one.end), 1), found.ts)).pairs
            if not holds:
                raise ConditionError(one.key)
        return found.ts

    # ---- preparations -----------------------------------------------------------------------------------------------

    async def _commit_with_ttls(self, ctx: CallContext, write: Write) -> Ts:
        """Commit a write with absolute expiry times in a data format below 5, which supports only TTLs.

        The client takes a new timestamp and converts each expiry time to the TTL that remains at this timestamp. The
        commit has to carry the same timestamp. Such a request cannot have conditions, so the client checks the
        conditions itself. If a region needs a later commit timestamp, the values expire late.
        """
        await self._sender.refresh_limits(ctx)  # the format may have been raised
        if self._sender.session.limits.data_format >= EXPIRY_FORMAT:
            return await self.commit(ctx, write)
        ts = await self._parts.oracle.get_timestamp(ctx)
        write.progress.ttl_ts = ts
        write.progress.start_ts = write.snapshot_ts or ts
        now_ms = physical_ms(ts)
        mutations = [
            replace(one, ttl_ms=max(1, one.ttl_ms.expire_ms - now_ms)) if isinstance(one.ttl_ms, Until) else one
            for one in write.mutations
        ]
        commit_ts = await self.commit(ctx, replace(write, mutations=mutations, stamp_ts=ts))
        self.expected_delay_ms = min(EXPECTED_DELAY_MS_MAX, physical_ms(commit_ts) - now_ms)
        return commit_ts

    async def _fenced(self, ctx: CallContext, write: Write, fence: Fence) -> Write:
        """Call the fence, and limit the time of the commit. With an older data format, the request cannot carry
        `commit_before`, so only the fence is called."""
        ts = write.snapshot_ts
        if not ts or self._now() - write.begun_s > RECENT_S:
            _begun_s, ts = await self._recent_snapshot(ctx)
        fence(is_late=False)
        if self._sender.session.limits.data_format < CONDITIONS_FORMAT or write.stamp_ts:
            return write
        return replace(write, commit_before=ts + _FENCE_SPAN)

    async def _with_leases(self, ctx: CallContext, write: Write) -> Write:
        """Move the stable keys outside the primary's region to `leased`, so that the leader checks them against its
        leases."""
        region = (await self._sender.route_of(ctx, write.mutations[0].key)).region
        if write.stamp_ts or region.covers_all([one.key for one in write.stable]):
            return write
        self._lookups.follow_format()
        if not self._sender.older_nodes.allows(Kind.KV_LEASED_WRITE):
            return write
        inside = list[Condition]()
        leased = [*write.leased]
        for one in write.stable:
            (inside if region.covers(one.key) else leased).append(one)
        return replace(write, stable=inside, leased=leased, leased_until=min(map(self._lookups.leased_until, leased)))

    # ---- one request ------------------------------------------------------------------------------------------------

    async def _send(self, ctx: CallContext, write: Write, declined: Declined | None = None) -> None:
        """Run the protocol that suits the write. If a commit in one request declines, choose again."""
        sender = self._sender
        route = sender.cache.lookup(write.mutations[0].key)
        # If the write may be applied, a commit in one request finds out its outcome before it declines for its keys.
        region = None if route is None or write.progress.outcome is Outcome.UNKNOWN else route.region
        protocol = choose_protocol(write, region, sender.session.limits, sender.older_nodes, declined)
        if protocol is not CommitProtocol.ONE_REQUEST:
            general = self._commit_generally if write.snapshot_ts else self._commit_blindly
            await general(ctx, write, protocol)
            return

        try:
            result = await OnePhaseCommit(self._parts, ctx, write, region=region).run()
        finally:
            if write.snapshot_ts and write.progress.outcome is Outcome.BLOCKED:
                self._roll_back(ctx, write)

        if result is Declined.SPLIT and write.stable and not write.snapshot_ts:
            await self._send_after_split(ctx, write)
        elif isinstance(result, Declined):
            await self._send(ctx, write, result)

    async def _send_after_split(self, ctx: CallContext, write: Write) -> None:
        """If only the stable keys have moved to another region, leases on them still allow a commit in one request.
        Locks would put more load on a region that is already busy."""
        write = await self._with_leases(ctx, write)
        if write.stable:
            await self._send(ctx, write, Declined.SPLIT)
        else:
            await self._send(ctx, write)

    def _roll_back(self, ctx: CallContext, write: Write) -> None:
        """Make sure in the background that a delayed duplicate of a refused request cannot commit."""
        machine = CommitMachine(write, None, self._sender.session.limits)
        machine.give_up()
        self._background.clean_up(machine, ctx.trace)
        write.progress.note(Event.RULED_OUT)

    # ---- the general protocol ---------------------------------------------------------------------------------------

    async def _commit_blindly(self, ctx: CallContext, write: Write, protocol: CommitProtocol) -> None:
        """Repeat the general protocol with a new snapshot until an attempt has no conflict. After a conflict, the write
        queues for its keys."""
        reservations = self._parts.reservations
        progress = write.progress
        keys = write.conflicting_keys
        ctx.reservation = reservations.hot_keys.predict_for(keys)
        delay_s = 0.0
        begun_s = self._now()
        try:
            if protocol is CommitProtocol.LOCKS_WITHOUT_READS and ctx.reservation is None:
                await self._try_without_reads(ctx, write)
            while not progress.commit_ts:
                if not await self._reserve(ctx) and delay_s:
                    await self._sender.pause(ctx, delay_s)
                begun_s = self._now()
                yields = reservations.can_queue(ctx.deadline - ctx.started)
                try:
                    await self._commit_generally(ctx, replace(write, yields=yields), protocol)
                except (ConflictError, LockedError) as conflict:
                    ctx.reservation = ctx.reservation or Reservation()
                    ctx.reservation.add_conflict(conflict.key, keys, progress.start_ts, self._now() - begun_s)
                    ctx.retrying(conflict, delay_s := ctx.backoff())
            reservations.hot_keys.record(MANY_KEYS, ctx.reservation, keys, self._now() - begun_s)
        finally:
            if ctx.reservation is not None:
                reservations.release(ctx.reservation, keys if progress.commit_ts else ())
                ctx.reservation = None

    async def _try_without_reads(self, ctx: CallContext, write: Write) -> None:
        """Try the general protocol without reading the conditions first, which suits an insert. If a region refuses,
        the next attempt reads the conditions and so finds the cause."""
        if not self._coalescer.batches:
            await self._try_alone(ctx, write)
            return
        # The coalescer joins concurrent writes into one transaction. `weight` is this write's share of the largest
        # transaction whose secondaries the leaders can still commit without the client.
        weight = max(len(write.mutations) / SECONDARIES_MAX, write.size_bytes / BATCH_BYTES_MAX)
        try:
            await self._coalescer.submit(ctx, write.mutations[0].key, write, weight)
        except NokvError as error:
            ctx.progress = write.progress
            concerns_other_writes = error.outcome == "unknown" and write.progress.outcome is not Outcome.UNKNOWN
            if not concerns_other_writes:
                write.progress.add_to(error)
                raise

    async def _try_alone(self, ctx: CallContext, write: Write) -> None:
        region = (await self._sender.route_of(ctx, write.mutations[0].key)).region
        if (unread := write.without_reads(region)) is not None and unread.can_end_in(region):
            begun_s, ts = await self._recent_snapshot(ctx)
            # The copy needs no fence function, because `commit_before` already limits the time of its commit.
            unread = replace(unread, snapshot_ts=ts, begun_s=begun_s, yields=True, fence=None)
            with suppress(ConflictError, LockedError, AlreadyExistsError, SnapshotTooOldError):
                await self._run_machine(ctx, unread, region, is_read=False)

    async def _try_together(
        self, ctx: CallContext, pending: Callable[[], tuple[Write, ...]], _on_refusal: OnRefusal
    ) -> Mapping[bytes, None]:
        """Try to commit concurrent writes as one transaction.

        The deciding request, which goes to the primary's region, commits the first key of each write. So each caller
        can still use its own first key as the primary when it asks for the outcome.
        """
        keys = [write.mutations[0].key for write in pending()]
        region = (await self._sender.route_of(ctx, keys[0])).region
        begun_s, ts = await self._recent_snapshot(ctx)
        whole, members = joined(pending(), region)
        for write in members:
            write.progress.start_ts = ts
            write.progress.note(Event.HANDED_OVER)
        try:
            if members:
                whole = replace(whole, snapshot_ts=ts, begun_s=begun_s, yields=True)
                await self._run_machine(ctx, whole, region, is_read=False)
        finally:
            if whole.progress.state != "unknown":
                for write in members:
                    write.progress.decide(whole.progress.commit_ts)
        return dict.fromkeys(keys)

    async def _recent_snapshot(self, ctx: CallContext) -> tuple[float, Ts]:
        """The `begun_s` and `snapshot_ts` for a write that reads nothing."""
        oracle = self._parts.oracle
        begun_s = self._now() - RECENT_S
        return begun_s, oracle.write_ids.take(RECENT_S) or await oracle.get_timestamp(ctx, refill=True)

    async def _reserve(self, ctx: CallContext) -> bool:
        """Wait for the call's reservation, if it has one (see Reservations.acquire).

        A blind write must not raise ConflictError. So if the keys stay reserved for too long, this raises TimeoutError.
        """
        try:
            return ctx.reservation is not None and await self._parts.reservations.acquire(ctx, ctx.reservation)
        except ConflictError as conflict:
            self._parts.reservations.hot_keys.record_timeout(MANY_KEYS)
            ctx.last = conflict
            ctx.met_leader = True
            raise ctx.expired() from conflict

    async def _at_snapshot(self, ctx: CallContext, write: Write) -> Write:
        """Check the write's conditions at its snapshot, and return a copy without conditions. A blind write gets its
        snapshot here (step a in the module docstring)."""
        if not write.snapshot_ts:
            begun_s = self._now()
            conditions = (*write.conditions, *write.stable, *write.leased)
            ts = await self.check(ctx, conditions, Ts(0), write.leased[0].key if write.leased else b"")
            needs_leader_ts = write.has_ttl or write.leased or write.commit_before
            write = replace(write, snapshot_ts=ts, begun_s=begun_s, stamp_ts=0 if needs_leader_ts else ts)
        elif write.conditions:
            await self.check(ctx, write.conditions, write.snapshot_ts)
        return replace(write, conditions=(), stable=(), reads=write.reads.with_keys([one.key for one in write.stable]))

    async def _commit_generally(self, ctx: CallContext, write: Write, protocol: CommitProtocol) -> None:
        """One attempt of the general protocol."""
        write = await self._at_snapshot(ctx, write)
        region = (await self._sender.route_of(ctx, write.mutations[0].key)).region
        ends_in_one_request = protocol is not CommitProtocol.TWO_PHASES and write.can_end_in(region)
        await self._run_machine(ctx, write, region if ends_in_one_request else None)

    async def _run_machine(
        self, ctx: CallContext, write: Write, last_region: Region | None, *, is_read: bool = True
    ) -> None:
        """Lock the keys, commit, and start the cleanup (steps b to d in the module docstring). `is_read` says whether
        the conditions were checked by reads. If they were not, the commit cannot change to two phases."""
        progress = ctx.progress = write.progress
        progress.start_ts = write.snapshot_ts
        limits = self._sender.session.limits
        delegates = limits.data_format >= SECONDARIES_FORMAT
        machine = CommitMachine(write, last_region, limits, delegates=delegates)

        error = None
        is_queued = False
        try:
            await self._decide(ctx, machine, is_read=is_read)
            if machine.commit_ts and delegates and machine.phase is Phase.DONE:
                # The next call of this client may meet a secondary's lock before the leaders have committed it.
                # Remember the outcome, so that the next call can resolve the lock at once.
                self._parts.resolver.remember((write.snapshot_ts, machine.primary), machine.commit_ts)
            # Remove the locks now if other calls wait for them, or if the next read would meet very many locks.
            if machine.commit_ts and (
                (ctx.reservation and ctx.reservation.contended) or len(write.mutations) > limits.txn_keys_max
            ):
                if ctx.before_cleanup is not None:
                    ctx.before_cleanup()
                await self._background.clean_up_now(ctx, machine)
        except NokvError as failure:
            error = failure
        finally:
            machine.give_up()
            if machine.phase is Phase.UNKNOWN:
                progress.note(Event.LOST)
            else:
                progress.decide(machine.commit_ts)
            is_queued = self._background.clean_up(machine, ctx.trace)

        # If the cleanup queue is full, clean up here, so that the caller cannot commit faster than locks are removed.
        if not is_queued:
            await self._background.clean_up_now(ctx, machine)
        if not progress.commit_ts:
            error = error or error_of(machine.failure or OutcomeUnknown(RegionId(ctx.region)))
            report(error, progress.outcome)
            if progress.outcome is Outcome.UNKNOWN:
                raise ctx.failed(self._unknown(ctx, write)) from error
            raise ctx.failed(error)

    async def _decide(self, ctx: CallContext, machine: CommitMachine, *, is_read: bool) -> None:
        """Drive the machine until the outcome is decided."""
        # A commit that is still waiting at `until_s` changes to two phases. Two phases require that the conditions were
        # read (`is_read`). A commit without these reads would have to start again, which adds load, so it keeps waiting
        # instead.
        until_s = self._now() + HEARTBEAT_MS / 1000 if is_read else math.inf
        precedence = Precedence(machine.write, machine.locked)
        while machine.is_open:
            if machine.write.fence is not None and machine.phase in (Phase.ONE_PHASE, Phase.COMMIT):
                machine.write.fence(is_late=False)
            if machine.phase is Phase.ONE_PHASE:
                last = machine.last_write(await self._sender.group_by_region(ctx, machine.keys()))
                request = OnePhaseCommit(self._parts, ctx, last, precedence=precedence, until_s=until_s)
                result = await request.run()
                if isinstance(result, Declined):
                    machine.delayed()
                else:
                    machine.committed(result.commit_ts, last.secondaries if request.was_stamped else ())
            elif machine.phase is Phase.TIMESTAMP:
                # Close the primary's lock, so that readers can no longer raise its `min_commit_ts`. The answer is
                # ignored: if closing fails, the only risk is that a reader forces the commit to take another timestamp.
                if machine.must_close:
                    route = await self._sender.route_of(ctx, machine.primary)
                    await self._sender.send_all(ctx, [machine.heartbeat(route, self._now(), closes=True)])
                machine.set_timestamp(await self._parts.oracle.get_timestamp(ctx))
                if machine.commit_ts >= machine.write.leased_until:
                    for stable in machine.write.leased:
                        self._lookups.miss_lease(stable, machine.primary, machine.commit_ts)
            else:
                if self._now() > until_s:
                    machine.delayed()
                if machine.phase is Phase.PREWRITE:
                    if not is_read:
                        raise ConflictError("two phases need the conditions to be read", key=machine.primary)
                    self._background.keep_alive(machine)
                elif machine.phase is Phase.COMMIT:
                    machine.write.progress.note(Event.SENT)
                await self._run_round(ctx, machine, precedence)

    async def _run_round(self, ctx: CallContext, machine: CommitMachine, precedence: Precedence) -> None:
        """Send the machine's requests together, report their answers, and wait for whatever blocks the commit."""
        sender = self._sender
        windows = len(machine.locked_windows)
        requests = machine.requests(await sender.group_by_region(ctx, machine.keys()), self._now())
        exchanges = await sender.send_all(ctx, requests, machine.sent)
        locks: list[KeyIsLocked] = []
        for one in exchanges:
            if not needs_format(one.request.kind, one.result):
                locks += machine.answered(one.request, one.result)
        if not machine.is_open:
            return
        if len(machine.locked_windows) > windows:
            ctx.reset_backoff()
        for one in exchanges:
            if needs_format(one.request.kind, one.result):
                await request_format(sender, ctx, one.request.kind)
            if precedence.yields_to(one.result) and isinstance(one.result, ErrorDetail):
                raise error_of(one.result)
        await sender.recover(ctx, [one for one in exchanges if is_temporary(one.result)])
        if locks and not await self._queue_for_updates(ctx, precedence, requests[0], locks):
            await self._parts.resolver.wait_for_owners(ctx, precedence, locks)

    async def _queue_for_updates(
        self, ctx: CallContext, precedence: Precedence, request: RegionRequest, locks: list[KeyIsLocked]
    ) -> bool:
        """Queue at the leader for the keys of atomic updates that have met locks. Returns False if the commit must
        handle the locks itself.

        Without the queue, all transactions that wait for a hot key would try again after each commit, and each attempt
        would be a command in the log.
        """
        body = request.body
        if not isinstance(body, PrewriteUpdatesRequest) or not all(
            precedence.waits_for(one, self._now()) for one in locks
        ):
            return False
        return await self._parts.reservations.wait_for_updates(ctx, [one.key for one in body.mutations], body.start_ts)
