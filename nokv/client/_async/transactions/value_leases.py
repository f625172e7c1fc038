"""Leases on the values of keys that many calls depend on and that seldom change, such as the definition of a table.
While a client has the lease, its calls in other regions neither read the key nor refresh it at their commit.

- A lease is a lock on the key that changes nothing and is never committed, extended or rolled back before it expires.
  So writers of all versions wait for its end, and readers ignore it. All clients share the one lock.
- The end of a lease is a timestamp. A read that relies on the lease has a lower timestamp, and so has a commit
  (`Write.commit_before`). The client's clock only decides whether that is worth a try.
- No new lease begins while a writer has reserved the key, so a writer waits for at most one lease.
- A client takes a lease in the background, and only for a key that its calls need several times in a second.
"""

from contextlib import suppress
from typing import Final

import msgspec

from nokv.client._async.reads import Reads
from nokv.client._async.request_sender import RequestSender
from nokv.client._async.transactions.locks import LockResolver
from nokv.client.call_context import CallContext
from nokv.client.connections.async_background import AsyncBackgroundTask
from nokv.client.connections.forks import Forkable, restart_after_fork
from nokv.client.errors import NokvError
from nokv.client.transactions.lease_demand import Demand, ValueLease, yield_to_writer
from nokv.proto.errors import KeyIsLocked
from nokv.proto.formats import NEWEST_FORMAT
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import Ts, physical_ms, ts_of
from nokv.proto.kv import Mutation, MutationOp, PrewriteReply, PrewriteRequest
from nokv.proto.region import Region

LEASE_MS: Final = 1000
"""The lifetime of a lease, for which a writer of the key may wait. It also marks the lock as a lease."""
MARGIN_S: Final = 0.05
"""A call does not use a lease that ends sooner, because its commit would probably come too late."""
POLL_S: Final = 0.005
"""How often a call that waits for the next lease looks for it."""
USES_MIN: Final = 4
"""Calls during the lifetime of one lease that make the next lease worth its requests."""

_LEASE_S: Final = LEASE_MS / 1000
_decode: Final = msgspec.msgpack.Decoder(PrewriteReply).decode


class ValueLeases(Forkable):
    """The leases of one client. Any thread may use it."""

    def __init__(self, sender: RequestSender, reads: Reads, resolver: LockResolver) -> None:
        self._net = sender.net
        self._sender = sender
        self._reads = reads
        self._resolver = resolver
        self._task = AsyncBackgroundTask(sender.net, self._run)
        self.is_enabled = True
        self.begin_anew()
        restart_after_fork(self)

    def begin_anew(self) -> None:
        """See Forkable."""
        self._demands: dict[bytes, Demand] = {}

    def use(self, key: bytes) -> ValueLease | None:
        """Count a call that needs the key, and return the lease if the call can probably use it."""
        now, demand = self._net.now(), self._demands.get(key)
        if demand is None or (demand.may_ask and now >= demand.ends_s):
            demand = self._demands[key] = Demand(now + _LEASE_S, may_ask=True)
        demand.uses += 1
        if demand.may_ask and demand.uses == USES_MIN and self.is_enabled:
            self._task.wake()
        return self._usable(demand.lease)

    async def wait_for(self, key: bytes, deadline: float, *, is_patient: bool) -> ValueLease | None:
        """Return the next lease after `use` has returned none, if the client is asking for it. A patient call also
        waits for the end of the last lease."""
        until_s = self._net.now() + min(_LEASE_S, deadline - self._net.now()) / 2
        while (demand := self._demands.get(key)) is not None and self.is_enabled and self._net.now() < until_s:
            if (lease := self._usable(demand.lease)) is not None:
                return lease
            is_next = demand.may_ask or (demand.lease is not None and demand.lease.ends_s - MARGIN_S < until_s)
            if not (demand.is_asking or (is_patient and is_next and demand.uses >= USES_MIN)):
                break
            await self._net.sleep(POLL_S)
        return None

    def _usable(self, lease: ValueLease | None) -> ValueLease | None:
        is_recent = lease is not None and self._net.now() < lease.ends_s - MARGIN_S
        return lease if lease and is_recent and lease.new_nodes == self._sender.session.new_nodes else None

    async def _run(self) -> float | None:
        for key, demand in self._demands.copy().items():
            is_over = self._net.now() >= demand.ends_s
            if demand.uses >= USES_MIN and (is_over or demand.may_ask):
                await self._renew(key)
            elif is_over:
                self._demands.pop(key, None)
                await self._remove_lock(key, demand.own_ts)
        next_s = min((demand.ends_s for demand in self._demands.copy().values()), default=None)
        return None if next_s is None else max(0.0, next_s - self._net.now())

    async def _renew(self, key: bytes) -> None:
        """Begin the next period, with a lease if that is possible."""
        demand = self._demands[key] = Demand(self._net.now() + _LEASE_S, may_ask=False)
        if self._sender.older_nodes.allows(Kind.KV_CONDITIONAL_WRITE):
            with suppress(NokvError):
                await self._take(self._sender.context("lease", _LEASE_S), key, demand)
        demand.is_asking = False
        if demand.lease and self._sender.session.limits.data_format < NEWEST_FORMAT:
            with suppress(NokvError):  # calls in several regions are cheaper once the format has been raised
                await self._sender.refresh_limits()

    async def _take(self, ctx: CallContext, key: bytes, demand: Demand) -> None:
        new_nodes, lock_ts = self._sender.session.new_nodes, await self._lock(ctx, key, demand)
        asked_s, since = self._net.now(), await self._reads.new_timestamp(ctx)
        until_ms = physical_ms(lock_ts) + LEASE_MS
        if lock_ts and not (found := await self._reads.get_version(ctx, key, since)).expire_ms:
            left_s = (until_ms - physical_ms(since)) / 1000
            demand.lease = ValueLease(found.value, since, ts_of(until_ms), asked_s + left_s, new_nodes)
            demand.ends_s = self._net.now() + max(0.0, left_s) + 0.002  # the lock has expired by then

    async def _lock(self, ctx: CallContext, key: bytes, demand: Demand) -> Ts:
        """Write the lock of a lease, or find that of another client. Returns its start_ts. 0: a writer has the key."""

        def build(region: Region) -> bytes:
            return encode_body(PrewriteRequest(region.epoch, (Mutation(MutationOp.LOCK, key),), key, ts, LEASE_MS))

        while True:
            ts = await self._reads.new_timestamp(ctx)
            locate = self._sender.cache.lookup
            reply = await self._sender.call(ctx, Kind.KV_PREWRITE, locate, key, build, _decode, yield_to_writer)
            if not reply.errors:
                demand.own_ts = ts
                return ts
            if not isinstance(lock := reply.errors[0], KeyIsLocked):
                return Ts(0)
            is_lease = (lock.primary, lock.kind, lock.ttl_ms, lock.txn_size) == (key, MutationOp.LOCK, LEASE_MS, 0)
            if is_lease and physical_ms(ts) <= physical_ms(lock.start_ts) + LEASE_MS:
                return lock.start_ts
            if await self._resolver.resolve(ctx, (lock,)):
                return Ts(0)

    async def _remove_lock(self, key: bytes, own_ts: Ts) -> None:
        """Ask for the status of the last lease, which removes its lock if it has expired."""
        ctx = self._sender.context("lease", _LEASE_S)
        with suppress(NokvError):
            if own_ts:
                now_ts = await self._reads.new_timestamp(ctx)
                await self._resolver.ask(ctx, key, own_ts, now_ts, rollback_if_missing=False)
