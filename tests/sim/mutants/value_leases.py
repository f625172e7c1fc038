"""Planted bugs of value leases: a definition can change while a worker still uses its lease without a timestamp."""

from random import Random
from typing import Any, Final
from unittest.mock import patch

from msgspec.structs import replace

from nokv.config import RaftSection
from nokv.mvcc.records import LockRecord, decode_lock
from nokv.proto.ids import Ts
from nokv.proto.replication.txn_messages import LeaseReply, LeaseRequest
from nokv.workers.replica.replica import Replica
from nokv.workers.state.pinned_locks import PinnedLocks
from nokv.workers.transactions import value_leases
from nokv.workers.transactions.value_leases import LEASE_MS, LEASE_MS_MAX, GrantedLeases, HeldLeases
from tests.sim.faults import FAULTS, Undo
from tests.sim.faults.value_leases import ASK_EVERY_US, definition_rushed, trusted_keys
from tests.sim.mutants.kinds import Patches, mutant

UNLOCKED: Final = "(?s).*Broken: the lease on .* has no lock"
RUSHED: Final = "definition-rushed,split,transfer-leader"
SLOW_REPLY_MS: Final = 200
REMOVED: Final = "definition-unlocked,split,transfer-leader"


@mutant(faults=RUSHED, workload="table", seconds=10, anomaly=UNLOCKED)
def value_lease_ends_by_the_oracle() -> Patches:
    """The leader of a definition lets a lease expire as soon as the oracle's time has passed it."""
    return [patch.object(PinnedLocks, "may_expire", lambda *_given: True)]


@mutant(faults=RUSHED, workload="table", seconds=10, anomaly=UNLOCKED)
def new_leader_ignores_value_leases() -> Patches:
    """A leader keeps only the locks that its own worker has proposed."""
    left_ms = PinnedLocks.left_ms

    def patched(self: PinnedLocks, key: bytes, start_ts: Ts) -> int:
        return left_ms(self, key, start_ts) if (key, start_ts) in self._kept_until_ms else 0

    return [patch.object(PinnedLocks, "left_ms", patched)]


def _ignoring_pins(module: str) -> Patches:
    def patched(raw: bytes) -> LockRecord:
        return replace(decode_lock(raw), is_pinned=False)

    return [patch(f"nokv.mvcc.two_phase.{module}.decode_lock", patched)]


@mutant(faults=REMOVED, workload="table", seconds=10, anomaly=UNLOCKED)
def commit_ends_a_value_lease() -> Patches:
    """A commit removes a pinned lock."""
    return _ignoring_pins("commit")


@mutant(faults=REMOVED, workload="table", seconds=10, anomaly=UNLOCKED)
def rollback_ends_a_value_lease() -> Patches:
    """A rollback removes a pinned lock."""
    return _ignoring_pins("rollback")


@mutant(faults=REMOVED, workload="table", seconds=10, anomaly=UNLOCKED)
def resolve_ends_a_value_lease() -> Patches:
    """A resolution removes a pinned lock."""
    return _ignoring_pins("resolve")


@mutant(faults="definition-rushed", workload="table", seconds=8, anomaly=UNLOCKED)
def value_lease_without_drift() -> Patches:
    """A lease counts to its very end, as if all clocks ran at the same rate."""

    def patched(left_ms: int, _duration_ms: int, _raft: RaftSection) -> int:
        return max(0, left_ms)

    return [patch.object(value_leases, "_certain_ms", patched)]


@mutant(faults=RUSHED, workload="table", seconds=10, anomaly=UNLOCKED)
def value_lease_counted_from_the_reply() -> Patches:
    """A worker counts a lease from the arrival of the reply, however long the reply was on its way."""
    receive, tick = HeldLeases.receive, HeldLeases.tick
    on_the_way: list[tuple[HeldLeases, int, LeaseReply]] = []

    def delayed(self: HeldLeases, reply: LeaseReply, now_ms: int) -> None:
        """No bug: the reply is slow."""
        on_the_way.append((self, now_ms + SLOW_REPLY_MS, reply))

    def patched(self: HeldLeases, now_ms: int) -> None:
        for one in [one for one in on_the_way if one[0] is self and one[1] <= now_ms]:
            on_the_way.remove(one)
            if self.awaits((reply := one[2]).key, reply.number):
                self.holdings[reply.key].asked_ms = now_ms
            receive(self, reply, now_ms)
        tick(self, now_ms)

    return [patch.multiple(HeldLeases, receive=delayed, tick=patched)]


@mutant(faults="definition-rushed", workload="table", seconds=8, anomaly=UNLOCKED)
def renewal_shortens_a_value_lease() -> Patches:
    """The next lease covers only the timestamps that are left of the lease that it replaces, and not its real time."""
    request, pause, lock = GrantedLeases.request, GrantedLeases.pause_renewals, GrantedLeases._lock
    receive = HeldLeases.receive
    last_asked: dict[tuple[GrantedLeases, bytes], tuple[Replica, LeaseRequest]] = {}

    def longest(self: GrantedLeases, replica: Replica, asked: LeaseRequest, now_ms: int) -> None:
        """No bug: the workers are saturated, and ask for long leases."""
        last_asked[self, asked.key] = replica, asked
        request(self, replica, replace(asked, duration_ms=LEASE_MS_MAX), now_ms)

    def overtaken(self: GrantedLeases, footprint: Any, now_ms: int) -> Any:
        """No bug: a request for a short lease overtakes the writer, and gets a new lock."""
        for key, grant in self.grants.items():
            replica, asked = last_asked[self, key]
            if grant.ends_ms > now_ms + LEASE_MS and replica.leads and now_ms - grant.proposed_ms > SLOW_REPLY_MS:
                grant.askers = [asked]
                grant.proposed_ms = now_ms
                self._propose(replica, key, grant, LEASE_MS)
        return pause(self, footprint, now_ms)

    def losing(self: HeldLeases, reply: LeaseReply, now_ms: int) -> None:
        """No bug: the replies with short leases are lost."""
        if reply.lease is None or reply.left_ms > LEASE_MS:
            receive(self, reply, now_ms)

    def patched(*given: Any) -> bytes:
        with patch.object(PinnedLocks, "left_ms", lambda *_given: 0):
            return lock(*given)

    granting = patch.multiple(GrantedLeases, request=longest, pause_renewals=overtaken, _lock=patched)
    faults = patch.dict(FAULTS, {"definition-rushed": replace(FAULTS["definition-rushed"], begin=_rush_a_new_lease)})
    return [granting, patch.object(HeldLeases, "receive", losing), faults]


def _rush_a_new_lease(cluster: Any, rng: Random) -> Undo:
    """No bug: the fault waits until a worker trusts a lease for much longer than a short lease lasts."""
    undos: list[Undo | None] = []

    def look() -> None:
        if undos:
            return
        if trusted_keys(cluster, for_ms=2 * LEASE_MS):
            undos.append(definition_rushed(cluster, rng))
        else:
            cluster.loop.after(ASK_EVERY_US, look)

    def repair() -> None:
        for undo in filter(None, undos):
            undo()
        undos.append(None)

    look()
    return repair
