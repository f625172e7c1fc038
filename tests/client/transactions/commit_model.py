"""A model of regions, network and other clients for one commit. All faults are choices, so all can be tried.

The commit is that of the blocking client, and the regions use the real MVCC rules with data in memory.
Where n things may happen, a run calls `choose(n)`. 0 always
means "no fault". `every_run` enumerates all sequences of choices with up to a given number of faults.

At the end, `CommitModel.check_outcome` compares the outcome that the commit reports with the data in the store. Before
that, all late messages arrive, and a reader resolves the remaining locks.

The model does not duplicate a deciding request that was answered, because such a duplicate has no real source: a
connection delivers a request at most once, and the client sends a second copy only as a new request. A request
without an answer may arrive at any later time. Other requests are also duplicated, because a coordinator repeats them.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from msgspec.structs import replace

from nokv.client._sync.transactions.background_commits import BackgroundCommits
from nokv.client._sync.transactions.commits import Commits
from nokv.client._sync.transactions.locks import LockResolver
from nokv.client._sync.transactions.one_phase import CommitParts
from nokv.client.calls.call_context import CallContext
from nokv.client.connections.net import WITHDRAWN
from nokv.client.errors import NokvError, TimeoutError, error_of
from nokv.client.limits import Limits
from nokv.client.outcome import Outcome
from nokv.client.routing.retry import ONE_REQUEST_KINDS, Exchange, Failure
from nokv.client.routing.silent_oracle import LeaderTimestamps
from nokv.client.transactions.write import Write, first_attempt
from nokv.commits.content import ReadSpans
from nokv.commits.machine import KeyGroup
from nokv.commits.requests import RegionRequest, is_temporary
from nokv.mvcc.evaluate import evaluate, evaluate_read
from nokv.mvcc.footprint import footprint_of
from nokv.mvcc.key_state import outcome_of
from nokv.proto import kv
from nokv.proto.control import RegionRoute
from nokv.proto.errors import EpochNotMatch, ErrorDetail, KeyIsLocked, NotLeader, OutcomeUnknown
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import TS_STEP, PeerId, RegionId, StoreId, Ts, ts_of
from nokv.proto.kv import Mutation, MutationOp
from nokv.proto.region import Peer, Region, RegionEpoch
from nokv.storage.keys import encode_key
from nokv.storage.memory_engine import MemoryEngine

Choose = Callable[[int], int]
STEPS_MAX = 60
DECIDING_KINDS = ONE_REQUEST_KINDS | {Kind.KV_COMMIT}
RANDOM = Random(0)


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
        self.avoids_primary = bool(cuts) and choose(2) == 1
        """Whether readers use only the last key, so that the primary's region does not learn their timestamps."""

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
        if request.kind in kv.STAMPED_KINDS:
            self.max_read[current.id] = self.next_ts()
        return self.apply(request.body, current)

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
        keys = sorted(footprint_of(request.body).keys)
        cut = keys[1] if len(keys) > 1 else keys[0] + b"\0"
        if not region.start < cut or (region.end and cut >= region.end):
            return False
        at = self.regions.index(region)
        left = Region(region.id, region.start, cut, RegionEpoch(region.epoch.version + 1, 1), region.peers)
        right = self._region(cut, region.end, region.epoch.version + 1)
        self.regions[at : at + 1] = [left, right]
        self.max_read[right.id] = self.max_read.get(left.id, Ts(0))
        return True

    def send(self, request: RegionRequest) -> object:
        """Send a request, which may meet a fault. Returns what the client learns."""
        lost = OutcomeUnknown(request.route.region.id)
        match self.choose(7):
            case 1:  # the request is lost, or a deposed leader has not executed it
                return lost
            case 2:  # the reply is lost, or the leader was deposed before it knew the outcome
                self.execute(request)
                return lost
            case 3:  # it arrives late, after the next step
                self.late.append((2, request))
                return lost
            case 4:
                return NotLeader(request.route.region.id)
            case 5:
                self.split(request)
            case 6 if request.kind not in DECIDING_KINDS:  # the network delivers it twice
                self.late.append((1, request))
        return self.execute(request)

    # ---- other clients ----------------------------------------------------------------------------------------------

    def run_others(self, start_ts: Ts, keys: Sequence[bytes]) -> None:
        """The actions of other clients between two steps."""
        due = [request for left, request in self.late if left == 0]
        self.late = [(left - 1, request) for left, request in self.late if left > 0]
        for request in due:
            self.execute(request)
        choice = self.choose(6)
        self.read(keys[-1:] if self.avoids_primary else keys)
        match choice:
            case 1:  # the locks have expired, and a reader resolves them
                self.now_ms += 100_000
                self.resolve(keys[0], start_ts, keys)
            case 2:  # a reader pushes the transaction
                reader = self.next_ts()
                write = kv.CheckTxnStatusRequest(EPOCH, keys[0], start_ts, reader, reader, False)
                self.apply(write)
            case 3:  # the deadline passes
                raise TimeoutError("the deadline has passed")
            case 4:  # a younger transaction locks a key and dies
                self.foreign_lock(keys[-1], self.next_ts())
            case 5:  # an older transaction did
                self.foreign_lock(keys[0], Ts(start_ts - 1))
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

    def check_outcome(self, write: Write, keys: Sequence[bytes]) -> str:
        """Compare the outcome that the commit reports with the data in the store. Returns the outcome."""
        progress, start_ts = write.progress, write.snapshot_ts
        for _, request in self.late:
            self.execute(request)
        for other_ts in self.others:
            for key in keys:
                self.apply(kv.BatchRollbackRequest(EPOCH, (key,), other_ts))
        self.now_ms += 1_000_000
        decided = self.resolve(keys[0], start_ts, keys)
        outcomes = {key: outcome_of(self.engine, encode_key(key), start_ts) or 0 for key in keys}
        assert len(set(outcomes.values())) == 1, f"torn: {outcomes}"
        commit_ts = outcomes[keys[0]]
        assert commit_ts == decided
        assert progress.outcome is Outcome.UNKNOWN or progress.commit_ts == commit_ts, (
            f"{progress}, in truth {commit_ts}"
        )
        for ts, key, value in self.reads:
            again = evaluate_read(self.engine, kv.GetRequest(EPOCH, key, ts))
            assert isinstance(again, kv.GetReply), again
            assert again.value == value, f"a reader at {ts} saw {value!r}, now it is {again.value!r}"
        for _, request in self.late:
            self.execute(request)  # a second delivery may lock keys again, but must not change the outcome
        self.resolve(keys[0], start_ts, keys)
        after = {key: outcome_of(self.engine, encode_key(key), start_ts) or 0 for key in keys}
        assert after == outcomes
        locks = [key for key in keys if isinstance(self._newest(key), KeyIsLocked)]
        assert not locks, f"left locked: {locks}"
        return progress.state.replace("rolled_back", "failed")

    def _newest(self, key: bytes) -> object:
        return evaluate_read(self.engine, kv.GetRequest(EPOCH, key, Ts(1 << 63)))


EPOCH = RegionEpoch(1, 1)


class ModelClient:
    """What a commit needs from its client: sender, oracle, lock resolver and background work, on a model."""

    settle = LockResolver.settle
    _commit_or_rollback = LockResolver._commit_or_rollback

    def __init__(self, model: CommitModel, write: Write) -> None:
        self.model, self.write, self.steps, self.finishing, self.decided = model, write, 0, set(), []
        self.net = SimpleNamespace(now=lambda: 0.0, restart_with=lambda _user: None, on_close=lambda _finish: None)
        self.cache = SimpleNamespace(lookup=lambda _key: None)
        self.session = SimpleNamespace(limits=Limits(lacks_coordinator=1))
        self.write_ids = SimpleNamespace(drop=lambda: None)
        self.leader_timestamps = LeaderTimestamps(self.net.now)
        self._oracle = self

    def step(self) -> None:
        self.steps += 1
        assert self.steps < STEPS_MAX, "the commit does not end"
        self.model.run_others(self.write.snapshot_ts, [mutation.key for mutation in self.write.mutations])

    def get_timestamp(self, _ctx):
        self.step()
        return self.model.next_ts()

    def group_by_region(self, _ctx, keys):
        return self.model.groups(keys)

    def route_of(self, _ctx, key):
        return self.model.groups([key])[0][0]

    def send_all(self, _ctx, requests, on_send=lambda _request: None):
        self.step()
        for request in requests:
            on_send(request)
        return [Exchange(request, self.model.send(request), 1, None) for request in requests]

    def find_leader(self, ctx, _locate, key):
        self.step()
        return self.route_of(ctx, key), 1, None

    def attempt(self, ctx, kind, target, build, _renew_timestamp):
        route = target[0]
        if (built := build(route.region)) is None:
            return Failure(kind, route, 1, WITHDRAWN, None)
        body = kv.WRITE_DECODERS[kv.PLAIN_KINDS.get(kind, kind)].decode(built)
        if not isinstance(result := self.model.send(RegionRequest(kind, route, body)), ErrorDetail):
            return encode_body(result)
        failure = Failure(kind, route, 1, (Kind.ERROR, b""), result)
        ctx.progress.note(failure.event)
        return failure

    def delay_after(self, _ctx, failure) -> float:
        assert is_temporary(failure.refusal), failure
        return 0.0

    def ask(self, ctx, primary, start_ts, now_ts):
        while True:
            route, body = self.route_of(ctx, primary), kv.CheckTxnStatusRequest(EPOCH, primary, start_ts, 0, now_ts)
            if not is_temporary(result := self.model.send(RegionRequest(Kind.KV_CHECK_TXN_STATUS, route, body))):
                return result if isinstance(result, kv.CheckTxnStatusReply) else None
            self.step()

    def wait_for_owners(self, _ctx, precedence, locks) -> None:
        """Wait for older owners until they expire, and give up for younger ones."""
        for lock in locks:
            if not precedence.waits_for(lock, 0.0):
                raise error_of(lock)
        for lock in locks:
            self.model.now_ms += 1
            self.model.apply(kv.BatchRollbackRequest(EPOCH, (lock.key,), lock.start_ts))

    def remember(self, _transaction, _commit_ts) -> None:
        """The model has no later calls."""

    def clean_up(self, machine, trace) -> bool:
        self.decided.append(machine)
        return True

    def recover(self, *_given) -> None:
        """The model has no routes to correct, and no time."""

    keep_alive = recover
    _sender = property(lambda self: self)
    roll_back = BackgroundCommits.roll_back


def run_commit(model: CommitModel, mutations: Sequence[Mutation], protocol: str) -> str:
    """Run one commit. Returns its outcome. `protocol`: "stamped", "plain" or "two phases"."""
    reads, start_ts = ReadSpans((), fits_entry=protocol != "two phases"), model.next_ts()
    write = Write(mutations, reads=reads, snapshot_ts=start_ts)
    client = ModelClient(model, write)
    with patch("nokv.client._sync.transactions.commits.BackgroundCommits", lambda *_parts: client):
        commits = Commits(CommitParts(*[client] * 5), None, (), lambda *_write: NokvError("", outcome="unknown"))
    attempt = replace(first_attempt(write), stamp_ts=start_ts * (protocol == "plain"))
    try:
        with patch("nokv.client._sync.transactions.commits.first_attempt", lambda _write: attempt):
            commits.commit(CallContext("commit", 0.0, 1.0, RANDOM), write)
    except NokvError as error:
        assert (error.outcome == "unknown") == (write.progress.outcome is Outcome.UNKNOWN)
    for machine in client.decided if model.choose(2) == 0 else ():  # the client cleans up, or dies before
        while machine.has_cleanup:
            for request in machine.requests(model.groups(machine.keys()), 0.0):
                machine.answered(request, model.send(request))
    return model.check_outcome(write, [mutation.key for mutation in mutations])
