"""A model of regions, network and other clients for one CommitMachine. All faults are choices, so all can be tried.

The regions use the real MVCC rules with data in memory. Where n things may happen, a run calls `choose(n)`. 0 always
means "no fault". `every_run` enumerates all sequences of choices with up to a given number of faults.

At the end, `CommitModel.check_outcome` compares the outcome that the machine reports with the data in the store. Before
that, all late messages arrive, and a reader resolves the remaining locks.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise

from nokv.client.transactions.commit_machine import CommitMachine, KeyGroup, Phase, RegionRequest
from nokv.mvcc.evaluate import evaluate, evaluate_read
from nokv.mvcc.footprint import footprint_of
from nokv.mvcc.key_state import outcome_of
from nokv.proto import kv
from nokv.proto.control import RegionRoute
from nokv.proto.errors import EpochNotMatch, KeyIsLocked, NotLeader, OutcomeUnknown
from nokv.proto.ids import TS_STEP, PeerId, RegionId, StoreId, Ts, ts_of
from nokv.proto.kv import Mutation, MutationOp
from nokv.proto.region import Peer, Region, RegionEpoch
from nokv.storage.keys import encode_key
from nokv.storage.memory_engine import MemoryEngine

Choose = Callable[[int], int]
STEPS_MAX = 60


class Script:
    """A sequence of choices: the given ones, then 0. It records the number of options at each step."""

    def __init__(self, given: Sequence[int]) -> None:
        self._given = given
        self.options: list[int] = []

    def __call__(self, options: int) -> int:
        at = len(self.options)
        self.options.append(options)
        choice = self._given[at] if at < len(self._given) else 0
        return choice if choice < options else 0


def every_run(run: Callable[[Script], None], *, deviations: int) -> Iterator[tuple[int, ...]]:
    """Run with all sequences of up to `deviations` choices other than 0. Yields the choices of each run."""
    pending: list[tuple[tuple[int, ...], int]] = [((), deviations)]
    while pending:
        given, left = pending.pop()
        script = Script(given)
        run(script)
        yield given
        if left:
            for at in range(len(given), len(script.options)):
                padded = given + (0,) * (at - len(given))
                pending += [((*padded, choice), left - 1) for choice in range(1, script.options[at])]


class CommitModel:
    """Regions in key order, an oracle, a network that may delay messages, readers, and another writer."""

    def __init__(self, choose: Choose, cuts: Sequence[bytes]) -> None:
        self.choose = choose
        self.engine = MemoryEngine()
        self.now_ms = 1000
        self.issued = 0
        self.next_region = 1
        self.regions: list[Region] = []
        self.max_read: dict[RegionId, Ts] = {}
        """The highest timestamp that each region's leader has read at."""
        for start, end in pairwise((b"", *cuts, b"")):
            self.regions.append(self._region(start, end, 1))
        self.late: list[tuple[int, RegionRequest]] = []
        self.reads: list[tuple[Ts, bytes, bytes | None]] = []
        self.others: list[Ts] = []

    def _region(self, start: bytes, end: bytes, version: int) -> Region:
        self.next_region += 1
        peers = (Peer(PeerId(self.next_region), StoreId(1)),)
        return Region(RegionId(self.next_region), start, end, RegionEpoch(version, 1), peers)

    def next_ts(self) -> Ts:
        """A new timestamp of the oracle."""
        self.issued += 1
        return Ts(ts_of(self.now_ms) + TS_STEP * self.issued)

    def region_of(self, key: bytes) -> Region:
        """The region of a key."""
        return next(region for region in self.regions if region.covers(key))

    def groups(self, keys: Sequence[bytes]) -> list[KeyGroup]:
        """Keys by region. The regions are in the order of their first keys."""
        found: dict[RegionId, tuple[RegionRoute, list[bytes]]] = {}
        for key in keys:
            region = self.region_of(key)
            found.setdefault(region.id, (RegionRoute(region, StoreId(1)), []))[1].append(key)
        return list(found.values())

    # ---- requests ---------------------------------------------------------------------------------------------------

    def execute(self, request: RegionRequest) -> object:
        """Execute a request, and return the answer of the leader."""
        region = request.route.region
        current = next((known for known in self.regions if known.id == region.id), None)
        if current is None or current.epoch != region.epoch:
            return EpochNotMatch(region.id, tuple(self.regions))
        write = kv.WRITE_DECODERS[request.kind].decode(request.body)
        return self.apply(write, current)

    def apply(self, write: kv.WriteRequest, region: Region | None = None) -> object:
        """Execute a write."""
        at = (region or self.region_of(footprint_of(write).keys[0])).id
        self.max_read[at] = max(self.max_read.get(at, Ts(0)), footprint_of(write).read_ts)
        return evaluate(
            self.engine,
            write,
            commit_ts=Ts(max(getattr(write, "start_ts", 0), self.max_read[at]) + 1),
            ts_limit=Ts(ts_of(self.now_ms) + TS_STEP * (self.issued + 1) - 1),
            region_start=region.start if region is not None else b"",
            region_end=region.end if region is not None else b"",
        )

    def split(self, request: RegionRequest) -> bool:
        """Split the region of a request between its keys, or above its only key."""
        region = request.route.region
        if region not in self.regions:
            return False
        keys = sorted(request.keys)
        cut = keys[1] if len(keys) > 1 else keys[0] + b"\0"
        if not region.start < cut or (region.end and cut >= region.end):
            return False
        at = self.regions.index(region)
        left = Region(region.id, region.start, cut, RegionEpoch(region.epoch.version + 1, 1), region.peers)
        right = self._region(cut, region.end, region.epoch.version + 1)
        self.regions[at : at + 1] = [left, right]
        self.max_read[right.id] = self.max_read.get(left.id, Ts(0))
        return True

    def send(self, machine: CommitMachine, request: RegionRequest) -> None:
        """Send a request, which may meet a fault."""
        machine.sent(request)
        match self.choose(9):
            case 1:  # the request is lost
                machine.unanswered(request)
            case 2:  # the reply is lost
                self.execute(request)
                machine.unanswered(request)
            case 3:  # it arrives late, after the next step
                self.late.append((2, request))
                machine.unanswered(request)
            case 4:
                machine.refused(request, NotLeader(request.route.region.id))
            case 5:
                self.split(request)
                self._answer(machine, request, self.execute(request))
            case 6:  # executed by a leader that was deposed before it knew the outcome
                self.execute(request)
                machine.refused(request, OutcomeUnknown(request.route.region.id))
            case 7:
                machine.refused(request, OutcomeUnknown(request.route.region.id))
            case 8:  # the network delivers it twice
                self._answer(machine, request, self.execute(request))
                self.late.append((1, request))
            case _:
                self._answer(machine, request, self.execute(request))

    def _answer(self, machine: CommitMachine, request: RegionRequest, result: object) -> None:
        if type(result) in kv.REPLY_OF.values():
            machine.accepted(request, result)
        else:
            machine.refused(request, result)  # type: ignore[arg-type]

    # ---- other clients ----------------------------------------------------------------------------------------------

    def run_others(self, machine: CommitMachine, keys: Sequence[bytes]) -> None:
        """The actions of other clients between two steps."""
        due = [request for left, request in self.late if left == 0]
        self.late = [(left - 1, request) for left, request in self.late if left > 0]
        for request in due:
            self.execute(request)
        self.read(keys)
        match self.choose(6):
            case 1:  # the locks have expired, and a reader resolves them
                self.now_ms += 100_000
                self.resolve(machine.primary, machine.start_ts, keys)
            case 2:  # a reader pushes the transaction
                reader = self.next_ts()
                write = kv.CheckTxnStatusRequest(EPOCH, machine.primary, machine.start_ts, reader, reader, False)
                self.apply(write)
            case 3:  # the deadline passes
                machine.give_up()
            case 4:  # a younger transaction locks a key and dies
                self.foreign_lock(keys[-1], self.next_ts())
            case 5:  # an older transaction did
                self.foreign_lock(keys[0], Ts(machine.start_ts - 1))
            case _:
                pass

    def foreign_lock(self, key: bytes, start_ts: Ts) -> None:
        """Lock a key for another transaction whose client has died."""
        self.apply(kv.PrewriteRequest(EPOCH, (Mutation(MutationOp.PUT, key, b"other"),), key, start_ts, 1000))
        self.others.append(start_ts)

    def resolve(self, primary: bytes, start_ts: Ts, keys: Sequence[bytes]) -> Ts:
        """Resolve the locks of a transaction like a reader. Returns the commit timestamp, or 0."""
        now_ts = self.next_ts()
        status = self.apply(kv.CheckTxnStatusRequest(EPOCH, primary, start_ts, now_ts, now_ts, True))
        assert isinstance(status, kv.CheckTxnStatusReply), status
        if status.lock_ttl_ms:
            return Ts(0)
        resolved = self.apply(kv.ResolveLockRequest(EPOCH, start_ts, status.commit_ts, tuple(keys)))
        assert isinstance(resolved, kv.ResolveLockReply), resolved
        return status.commit_ts

    def handle_locks(self, machine: CommitMachine) -> None:
        """Handle the locks that block the commit: wait for older owners until they expire, give up for younger ones."""
        met, machine.locks_met = machine.locks_met, []
        for lock in met:
            if not machine.may_wait_for(lock):
                machine.give_up(lock)
                return
        for lock in met:
            self.now_ms += 1
            self.apply(kv.BatchRollbackRequest(EPOCH, (lock.key,), lock.start_ts))

    def read(self, keys: Sequence[bytes]) -> None:
        """Read all keys at a new timestamp. The results must stay valid."""
        ts = self.next_ts()
        for key in keys:
            at = self.region_of(key).id
            self.max_read[at] = max(self.max_read.get(at, Ts(0)), ts)
            found = evaluate_read(self.engine, kv.GetRequest(EPOCH, key, ts))
            if isinstance(found, kv.GetReply):
                self.reads.append((ts, key, found.value))

    # ---- the outcome ------------------------------------------------------------------------------------------------

    def check_outcome(self, machine: CommitMachine, keys: Sequence[bytes]) -> str:
        """Compare the outcome that the machine reports with the data in the store. Returns the outcome."""
        believed = machine.committed, machine.commit_ts
        for _, request in self.late:
            self.execute(request)
        for start_ts in self.others:
            for key in keys:
                self.apply(kv.BatchRollbackRequest(EPOCH, (key,), start_ts))
        self.now_ms += 1_000_000
        decided = self.resolve(machine.primary, machine.start_ts, keys)
        outcomes = {key: outcome_of(self.engine, encode_key(key), machine.start_ts) or 0 for key in keys}
        assert len(set(outcomes.values())) == 1, f"torn: {outcomes}"
        commit_ts = outcomes[keys[0]]
        assert commit_ts == decided
        if machine.phase is not Phase.UNKNOWN:
            assert believed[0] == bool(commit_ts), f"{machine.describe()}: {machine.failure}, in truth {commit_ts}"
            assert not believed[0] or believed[1] == commit_ts
        for ts, key, value in self.reads:
            again = evaluate_read(self.engine, kv.GetRequest(EPOCH, key, ts))
            assert isinstance(again, kv.GetReply), again
            assert again.value == value, f"a reader at {ts} saw {value!r}, now it is {again.value!r}"
        for _, request in self.late:
            self.execute(request)  # a second delivery may lock keys again, but must not change the outcome
        self.resolve(machine.primary, machine.start_ts, keys)
        after = {key: outcome_of(self.engine, encode_key(key), machine.start_ts) or 0 for key in keys}
        assert after == outcomes
        locks = [key for key in keys if isinstance(self._newest(key), KeyIsLocked)]
        assert not locks, f"left locked: {locks}"
        return "unknown" if machine.phase is Phase.UNKNOWN else "committed" if believed[0] else "failed"

    def _newest(self, key: bytes) -> object:
        return evaluate_read(self.engine, kv.GetRequest(EPOCH, key, Ts(1 << 63)))


EPOCH = RegionEpoch(1, 1)


def run_commit(model: CommitModel, mutations: Sequence[Mutation], kind: type[CommitMachine] = CommitMachine) -> str:
    """Run one commit. Returns its outcome."""
    keys = [mutation.key for mutation in mutations]
    machine = kind(mutations, model.next_ts(), begun_s=0.0)
    for _ in range(STEPS_MAX):
        model.run_others(machine, keys)
        if not machine.is_open:
            break
        if machine.needs_timestamp(0.0):
            was_waiting = machine.phase is Phase.TIMESTAMP
            machine.set_timestamp(model.next_ts(), -math.inf)  # so old that expiring values get a new one each step
            if was_waiting:
                continue
        for request in machine.requests(model.groups(machine.keys()), 0.0):
            model.send(machine, request)
        if machine.locks_met:
            model.handle_locks(machine)
    else:
        raise AssertionError(f"no end: {machine.describe()}")
    # The client cleans up in the background, or dies before.
    for _ in range(STEPS_MAX if model.choose(2) == 0 else 0):
        if not machine.has_cleanup:
            break
        for request in machine.requests(model.groups(machine.keys()), 0.0):
            model.send(machine, request)
    return model.check_outcome(machine, keys)
