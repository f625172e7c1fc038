"""Commits the secondary locks of transactions without further client requests, and usually without separate log
entries.

The request that decides a transaction lists the transaction's locks in other regions. The leader that applies this
request sends the commit timestamp to the leaders of those regions.

- The commit of the locks joins the next log entry of their region, ahead of the writes in that entry. So no later write
  meets these locks.
- Until then, the leader answers reads as if the locks were committed (`RegionStateMachine.decided`).
- The commit gets an entry of its own if a client watches the region or waits for a lock, and else at the next tick.
- Nothing here is durable or repeated. If a message is lost, the locks are resolved like those of a client that died.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import RegionId, StoreId, Ts
from nokv.proto.kv import SECONDARIES_MAX, DecidingRequest, OnePhaseReply, ResolveLockRequest
from nokv.proto.replication.txn_messages import (
    CommitNotice,
    encode_txn_message,
)
from nokv.workers.region_host import RegionHost
from nokv.workers.replica.replica import Replica
from nokv.workers.replica.waiters import PendingWrite
from nokv.workers.state.state_machine import RegionStateMachine
from nokv.workers.waiting.wait_queues import WaitQueues

WAIT_MS: Final = 3000
"""Longest wait for a place in the log. By then the locks have expired, and gc/lock_cleanup.py resolves them."""

_decode_reply: Final = msgspec.msgpack.Decoder(OnePhaseReply).decode  # CommitReply has the same field


class Secondaries:
    """The locks of committed transactions in the regions that one worker leads."""

    def __init__(self, host: RegionHost, wait_queues: WaitQueues, clock_ms: Callable[[], int]) -> None:
        self._host: Final = host
        self._wait_queues: Final = wait_queues
        self._clock_ms: Final = clock_ms
        self.deferred: Final[dict[RegionId, Replica]] = {}
        """The leaders that have deferred the commit of secondary locks since the last tick."""

    def announce(self, request: DecidingRequest, reply: bytes) -> None:
        """Send the commit timestamp to the regions with the transaction's secondary locks.

        `request` has committed the transaction, and `reply` is its result.
        """
        commit_ts = _decode_reply(reply).commit_ts
        for store_id, region_id, keys in request.secondaries:
            notice = CommitNotice(request.start_ts, commit_ts, keys)
            replica = self._host.replicas.get(region_id)
            if replica is not None and replica.leads:
                self.receive(replica, notice)
            else:
                self._send(store_id, region_id, notice)

    def receive(self, replica: Replica, notice: CommitNotice) -> None:
        """Commit the locks on `notice.keys`. The region may have been split or have a new leader since they were
        written."""
        for region_id in (replica.region_id, *replica.split_off):
            part = self._host.replicas.get(region_id)
            if part is None or not (keys := tuple(filter(part.machine.region.covers, notice.keys))):
                continue
            if part.leads:
                self._defer(part, ResolveLockRequest(part.region.epoch, notice.start_ts, notice.commit_ts, keys))
            elif not notice.is_forwarded and (leader := part.region.peer(part.leader)) is not None:
                self._send(leader.store_id, region_id, msgspec.structs.replace(notice, keys=keys, is_forwarded=True))
            if len(keys) == len(notice.keys):
                return

    def hurry(self, region_id: RegionId) -> None:
        """Propose the deferred commits of a region now, without waiting for another write."""
        replica = self.deferred.get(region_id)
        if (
            replica is not None
            and replica.proposals.gather_deferred()
            and self._host.replicas.get(region_id) is replica
        ):
            self._host.touch(replica)

    def tick(self) -> None:
        """Propose all waiting commits, and pass on those that a split or a change of the leader has dropped."""
        for region_id, replica in tuple(self.deferred.items()):
            decided = _decided_in(replica)
            is_here = self._host.replicas.get(region_id) is replica
            self.hurry(region_id)
            if not decided or not is_here or not (len(replica.proposals) or len(replica.pipeline)):
                del self.deferred[region_id]
                epoch = replica.region.epoch
                dropped = [commit for commit in decided.values() if not replica.leads or commit.epoch != epoch]
                decided.clear()
                for commit in dropped:
                    self.receive(replica, CommitNotice(commit.start_ts, commit.commit_ts, commit.keys))

    def _defer(self, replica: Replica, request: ResolveLockRequest) -> None:
        region_id = replica.region_id
        machine = replica.machine
        assert isinstance(machine, RegionStateMachine)
        if not replica.accepts_requests:
            return
        frame = encode(Kind.KV_RESOLVE_LOCK, 0, region_id, encode_body(request))
        decided = machine.decided
        self.deferred[region_id] = replica
        replica.proposals.defer(
            PendingWrite(b"", 0, self._clock_ms() + WAIT_MS, frame, on_success=partial(decided.pop, request.start_ts))
        )
        if len(decided) >= SECONDARIES_MAX:
            del decided[next(iter(decided))]
        decided[request.start_ts] = request
        if self._wait_queues.note_decision(region_id) or machine.recent is not None:
            self.hurry(region_id)

    def _send(self, store_id: StoreId, region_id: RegionId, notice: CommitNotice) -> None:
        self._host.effects.to_store(store_id, encode_txn_message(notice, region_id))


def _decided_in(replica: Replica) -> dict[Ts, ResolveLockRequest]:
    assert isinstance(replica.machine, RegionStateMachine)
    return replica.machine.decided
