"""Runs one seed in which a majority of the nodes is lost for good, and the survivors are recovered.

1. Clients make transfers while faults occur, and regions are split and merged.
2. Survivors may be cut off for a while, so that they lag. Or the nodes are lost one after the other, so that the last
   writes need the survivors. Then all nodes lose their power.
3. In some seeds the lost founders return with empty disks while the survivors are stopped. They must not serve. Or they
   found the cluster again as version 0.3 did, and a plan with one of them must be refused.
4. The recovery runs on the survivors' disks. The power fails at random fault sites, and the rewrite is repeated.
5. The survivors start, the lost nodes return with their old or with empty disks and must end, and new nodes join. The
   clients have run all the time.

Besides the checks of world.py, the run requires:

- Each account has all transfers that a survivor had applied.
- The report explains every difference from what the clients were told (ops.cluster_tests.checks.transfers).
- Timestamps rise, also if the clocks of the survivors are wrong.
- All regions get three voters again.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from random import Random
from typing import Any, ClassVar, Final

from msgspec.structs import replace

from nokv import NokvError
from nokv.manifest.identity import UnfinishedRecoveryError, read_identity
from nokv.mvcc.key_state import newest_commit, read_value
from nokv.proto.ids import GROUP_ZERO, LATEST, StoreId, Ts, WorkerId
from nokv.proto.region import PeerRole
from nokv.proto.stores import StoreStart
from nokv.recovery.plan import Plan, RecoveryRefusedError, make_plan
from nokv.recovery.replay import StoppedStore
from nokv.recovery.report import report_of
from nokv.recovery.rewrite import Step, begin_rewrite, check_plan, read_progress, rewrite
from nokv.recovery.survey import NodeFacts, Survey, survey_store
from nokv.runtime import fault_sites
from nokv.storage.engine import Reader
from nokv.storage.keys import encode_key
from nokv.storage.overlay_engine import OverlayEngine
from nokv.storage.wal.log import Wal
from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call
from nokv.testing.workloads.site import Site
from ops.cluster_tests.checks.transfers import Balances, Told, TransferBank, amounts_of
from tests.sim.environment.disk import Part
from tests.sim.environment.loop import US_PER_S
from tests.sim.environment.memory_disk import MemoryDisk
from tests.sim.environment.network import Cut
from tests.sim.environment.node import MANIFEST, Interrupted, Node, OpenedPart
from tests.sim.faults import FAULTS
from tests.sim.faults.clock import has_stepped
from tests.sim.faults.stores import add_store
from tests.sim.options import MS, Options, draw, log_uniform
from tests.sim.watch import Broken
from tests.sim.world import SERVES_WITHIN_US, Report, World

SECONDS: Final = 6
"""Virtual time until the disaster begins."""
ALWAYS: Final = frozenset({"split", "merge"})
NEVER: Final = frozenset({"bit-rot", "leave"})
"""A recovery refuses damaged stores, and those that have left."""
REPLICAS: Final = 3
FIRST_NEW_STORE: Final = 20
REFUSED_WITHIN_US: Final = 15 * US_PER_S
REPLICATED_WITHIN_US: Final = 60 * US_PER_S
WRONG_CLOCK_MS: Final = 3_600_000
UNNOTICED_SHARE: Final = 0.2
"""Probability that the lost nodes form their old cluster before they reach a survivor."""
EMPTY_SHARE: Final = 0.4
"""Probability that the lost founders have empty disks when they return after the recovery."""
SERVES_EMPTY_US: Final = 5 * US_PER_S
"""Time in which founders that do not wait for the others elect their leaders."""
POLL_US: Final = 100 * MS


def draw_disaster(seed: int, kinds: Sequence[str], always: frozenset[str]) -> Options:
    """The options of a seed: 3 or 5 nodes, whose schedulers add replicas quickly."""
    rng = Random(f"disaster {seed}")
    kinds = tuple(kind for kind in kinds if kind not in NEVER)
    options = draw(seed, kinds=kinds, always=always | ALWAYS, workload="bank", seconds=SECONDS)
    stores, config = rng.choice((3, 5)), options.config
    schedule = replace(config.schedule, replicas=REPLICAS, cooldown_ms=200, interval_ms=200, queue_max=64, burst=4)

    def each(values: tuple[int, ...]) -> tuple[int, ...]:
        return (values * 2)[:stores]

    return replace(
        options,
        stores=stores,
        replicas=rng.choice((REPLICAS, stores)),
        workers=each(options.workers),
        turn_us=each(options.turn_us),
        sync_us=each(options.sync_us),
        drift_ppm=each(options.drift_ppm),
        patient=min(options.patient, stores),
        config=replace(config, schedule=schedule),
    )


class Transfers:
    """The workload. Its result is compared with the report of the recovery."""

    name: ClassVar[str] = "transfers"

    def __init__(self) -> None:
        self.bank: Final = TransferBank(accounts=12)
        self.report: dict[str, Any] = {}
        self.required: Final[set[tuple[bytes, int]]] = set()
        """(account, transfer) that a survivor had."""
        self.has_ended = False
        self._found: Balances = {}

    async def prepare(self, site: Site) -> None:
        """Accounts begin without a value."""

    async def work(self, site: Site, _operations: int) -> None:
        """Make transfers."""
        await self.bank.work(site.db, site.random, lambda: self.has_ended or site.stopping(), site.pace_s)

    async def conclude(self, site: Site) -> None:
        """Read all accounts."""
        while not self._found:
            with suppress(NokvError):
                self._found = await self.bank.read(site.db)

    def check(self, _calls: Sequence[Call]) -> list[Anomaly]:
        """Return the transfers that are missing without an explanation."""
        if not self.report:
            return []
        lost = sorted((account, one) for account, one in self.required if one not in self._found[account])
        found = [Anomaly("lost write", f"a survivor had transfer {one} of {account!r}") for account, one in lost]
        return found + [Anomaly("not reported", text) for text in self.bank.unexplained(self._found, self.report)]


class RecoveryWorld(World):
    """A cluster that loses its majority."""

    keeps_all_commits = False

    checks_time = False  # a recovery loses values, and moves the time ahead

    def __init__(self, options: Options, out: Callable[[str], None] | None = None) -> None:
        self._transfers: Final = Transfers()
        super().__init__(options, out, self._transfers)
        self._rng: Final = Random(f"recovery {options.seed}")
        self._control_written: Final[dict[int, tuple[int, int]]] = {}
        """Store -> number of writes to the log of group 0, and the time of the last one."""
        for store_id in self.cluster.stores():
            self.cluster.empty_disks(store_id)  # the founders wait for each other
            self.cluster.nodes[store_id].after_turn = self.cluster.after_turn
        self._note_control_writes()

    def _run_faults(self) -> None:
        cluster, rng = self.cluster, self._rng
        super()._run_faults()
        survivors = sorted(rng.sample(range(1, self.options.stores + 1), self.options.stores // 2))
        self._lose_majority(survivors)
        lost = [store_id for store_id in cluster.stores() if store_id not in survivors]
        self.loop.run_for(rng.randrange(3 * US_PER_S))
        self._return_before_recovery(lost, survivors)
        plan = self._plan([cluster.nodes[store_id] for store_id in survivors])
        if plan is None:  # changes of members have made the survivors a majority
            self._start(cluster.stores())
            return
        for store_id in survivors:
            self._rewrite(cluster.nodes[store_id], plan)
        lost = [store.id for store in plan.lost if store.id in lost]
        if rng.random() < EMPTY_SHARE:
            cluster.faults["empty-disks-after-recovery"] += 1
            for store_id in self._founders(lost):
                cluster.empty_disks(store_id)
            self._run_empty(self._founders(lost))
        self._start(survivors)
        self.loop.run_until_complete(self._wait_until_served(), within_us=3 * SERVES_WITHIN_US)
        self._return_lost(lost, survivors)
        self._replace_lost(len(survivors))

    # ---- the disaster ----------------------------------------------------------------------------------------------

    def _lose_majority(self, survivors: list[int]) -> None:
        cluster, rng, loop = self.cluster, self._rng, self.loop
        others = [store_id for store_id in cluster.stores() if store_id not in survivors]
        how = rng.choice(("at-once", "lagging", "one-by-one"))
        cluster.faults[f"lost-{how}"] += 1
        known = set(self._transfers.bank.transfers)
        if how == "lagging":
            for survivor in rng.sample(survivors, rng.randint(1, len(survivors))):
                for other in cluster.stores():
                    cluster.net.cut(survivor, other, Cut.DROP)
                    cluster.net.cut(other, survivor, Cut.DROP)
                loop.run_for(int(log_uniform(rng, 20 * MS, 4 * US_PER_S)))
        elif how == "one-by-one":
            self._stop(others[1:])
            known = set(self._transfers.bank.transfers)
            loop.run_for(3 * US_PER_S)
        FAULTS[rng.choice(sorted(ALWAYS))].begin(cluster, rng)
        loop.run_for(int(log_uniform(rng, 1 * MS, 100 * MS)))
        if how == "one-by-one" and self._is_everywhere():
            self._require_acknowledged(known)
        self._require_applied(survivors)
        self._stop(cluster.stores())
        cluster.heal()
        loop.run_until(lambda: not cluster.joining, until_us=loop.now_us + REFUSED_WITHIN_US)

    def _is_everywhere(self) -> bool:
        """Whether every region has always had a voter on each store, so that no single store can commit."""
        changes = ("change-members", "joint-cut", "join")
        is_full = self.options.replicas == self.options.stores
        return (
            is_full
            and not any(map(self.cluster.faults.get, changes))
            and self.options.config.schedule.store_gone_s > 60
        )

    def _require_acknowledged(self, known: set[int]) -> None:
        for start_ts, transfer in self._transfers.bank.transfers.items():
            if start_ts not in known and transfer.told is Told.COMMITTED:
                self._transfers.required.update((account, start_ts) for account in transfer.accounts)

    def _require_applied(self, survivors: list[int]) -> None:
        for process in (one for store_id in survivors for one in self.cluster.nodes[store_id].processes()):
            host, engine = process.core.host, process.core.engine
            if host.checkpoint.blocks_engine or GROUP_ZERO in host.replicas or host.copies_data:
                continue
            for account in self._transfers.bank.accounts:
                is_here = any(replica.applied and replica.region.covers(account) for replica in host.replicas.values())
                if is_here and (commit := newest_commit(engine, encode_key(account), LATEST)):
                    value = read_value(engine, encode_key(account), commit[1])
                    self._transfers.required.update((account, one) for one in amounts_of(value))

    def _stop(self, store_ids: Sequence[int]) -> None:
        for node in map(self.cluster.nodes.__getitem__, store_ids):
            node.refuses_to_start = True
            node.power_off()

    def _start(self, store_ids: Sequence[int]) -> None:
        for store_id in store_ids:
            self.cluster.nodes[store_id].refuses_to_start = False
            self.cluster.start_again(store_id)

    def _note_control_writes(self) -> None:
        """Record how long each store has not heard of the oracle."""
        for store_id, node in self.cluster.nodes.items():
            appends = node.parts[MANIFEST].disk.appends
            if appends != self._control_written.get(store_id, (0, 0))[0]:
                self._control_written[store_id] = (appends, self.loop.now_us)
        self.loop.after(POLL_US, self._note_control_writes)

    # ---- empty disks -----------------------------------------------------------------------------------------------

    def _return_before_recovery(self, lost: Sequence[int], survivors: Sequence[int]) -> None:
        """Let the lost founders run on empty disks. Then give them their old disks, with which they may return."""
        how = self._rng.choice(("", "empty-disks", "founded-again"))
        if not how:
            return
        cluster, founders = self.cluster, self._founders(lost)
        cluster.faults[how] += 1
        self._stop(lost)  # a node may have joined during the disaster
        before = {store_id: cluster.empty_disks(store_id, waits=how == "empty-disks") for store_id in founders}
        if how == "empty-disks":
            self._run_empty(founders)
        else:
            self._found_again(founders)
        self._stop(founders)
        self._check_plan_is_refused([*survivors, self._rng.choice(founders)])
        cluster.nodes.update(before)

    def _founders(self, store_ids: Sequence[int]) -> list[int]:
        return [store_id for store_id in store_ids if store_id not in self.cluster.joined]

    def _run_empty(self, founders: Sequence[int]) -> None:
        """Run founders with empty disks. No other founder runs, so no read may succeed."""
        self._start(founders)
        self.loop.run_for(SERVES_EMPTY_US)
        with suppress(NokvError):
            read = self.clients.operator.get(self._transfers.bank.accounts[0])
            value = self.loop.run_until_complete(read, within_us=SERVES_WITHIN_US)
            raise Broken(f"the stores {founders} have empty disks, and answer a read with {value!r}")

    def _found_again(self, founders: Sequence[int]) -> None:
        """Let founders form a second history, which neither the clients nor the checks of the first one see."""
        cluster, net = self.cluster, self.cluster.net
        for store_id in founders:
            for place in (place for place in cluster.places() if place not in founders):
                net.cut(store_id, place, Cut.DROP)
                net.cut(place, store_id, Cut.DROP)
        watching, net.on_peer_message = net.on_peer_message, lambda _message: None
        self._start(founders)
        self.loop.run_for(SERVES_EMPTY_US)
        self._stop(founders)
        net.on_peer_message = watching
        net.heal_all()

    def _check_plan_is_refused(self, store_ids: Sequence[int]) -> None:
        """The last of these stores has had empty disks."""
        surveys = [self._survey(self.cluster.nodes[store_id]) for store_id in store_ids]
        with suppress(RecoveryRefusedError):
            plan = make_plan(surveys, above=Ts(0), secret=b"", needs_loss=False)
            raise Broken(
                f"a plan accepts store {store_ids[-1]}, which has another history: {report_of(plan)['ranges']}"
            )

    # ---- the recovery ----------------------------------------------------------------------------------------------

    def _plan(self, nodes: list[Node]) -> Plan | None:
        cluster = self.cluster
        if self._rng.random() < 0.25:
            cluster.faults["wrong-clock"] += 1
            for node in nodes:
                node.clock.jump(-WRONG_CLOCK_MS)
        # No survivor can know how far the clocks of the lost nodes have jumped, so the operator must say it.
        above = Ts(self.clients.last_ts if has_stepped(cluster) else 0)
        try:
            plan = make_plan([self._survey(node) for node in nodes], above=above, secret=self._rng.randbytes(16))
        except RecoveryRefusedError as refusal:
            if "no recovery is needed" not in str(refusal):
                raise
            return None
        self._transfers.report = report_of(plan)
        self.trace.note(str(self._transfers.report))
        cluster.faults.update(f"range-loss-{planned.loss.value}" for planned in plan.ranges)
        cluster.faults.update(f"txn-{txn.state.name.lower()}" for txn in plan.transactions)
        return plan

    def _survey(self, node: Node) -> Survey:
        store = _open(node, lambda part: overlay_of(part.engine, part.disk))
        identity = read_identity(store.manifest.engine)
        assert identity is not None
        idle_ms = (self.loop.now_us - self._control_written[node.store_id][1]) // MS
        return survey_store(
            store, identity, NodeFacts(_start_of(node), node.data_format, node.clock.wall_ms(), idle_ms)
        )

    def _rewrite(self, node: Node, plan: Plan) -> None:
        """Rewrite a store, and let the power fail at up to three random sites."""
        rng = self._rng
        for sites in (*(int(log_uniform(rng, 1, 300)) for _ in range(rng.randrange(4))), 0):
            fault_sites.arm(_failing_at(sites))
            try:
                store = _open(node, lambda part: OpenedPart(part.engine, Wal(part.disk)))
                begin_rewrite(store, check_plan(store, plan, _start_of(node)))
                rewrite(store, plan)
            except Interrupted:
                self.cluster.faults["interrupted"] += 1
            finally:
                fault_sites.arm(self.cluster.sites.passed)
            for part in node.parts.values():
                part.power_failed(rng)
            _check_start_is_refused(node)

    def _return_lost(self, lost: Sequence[int], survivors: Sequence[int]) -> None:
        """Start the lost nodes. In some seeds the clients reach only them for a while, and the survivors nobody."""
        nodes, net = [self.cluster.nodes[store_id] for store_id in lost], self.cluster.net
        if self._rng.random() < UNNOTICED_SHARE and not self.cluster.faults["empty-disks-after-recovery"]:
            self.cluster.faults["old-majority"] += 1
            self.loop.run_for(4 * US_PER_S)  # all clients connect to the survivors
            for survivor in survivors:
                for place in (place for place in self.cluster.places() if place not in survivors):
                    net.cut(survivor, place, Cut.DROP)
                    net.cut(place, survivor, Cut.DROP)
            self._start(lost)
            self.loop.run_for(6 * US_PER_S)
            net.heal_all()
        self._start([node.store_id for node in nodes if not node.on])
        self.loop.run_until(
            lambda: all(node.refuses_to_start for node in nodes), until_us=self.loop.now_us + REFUSED_WITHIN_US
        )
        if running := [node.store_id for node in nodes if not node.refuses_to_start]:
            raise Broken(f"the lost stores {running} have returned and still run")

    def _replace_lost(self, survivors: int) -> None:
        self.loop.run_for(US_PER_S)
        self._transfers.has_ended = True  # in some seeds, snapshots are slower than the accounts grow
        cluster, until_us = self.cluster, self.loop.now_us + REPLICATED_WITHIN_US
        for number in range(REPLICAS - survivors):
            add_store(cluster, StoreId(FIRST_NEW_STORE + number))
            self.loop.run_until(lambda: not cluster.joining, until_us=until_us)
        while few := [
            region.describe()
            for region in self.watch.regions()
            if sum(peer.role is PeerRole.VOTER for peer in region.peers) < REPLICAS
        ]:
            if self.loop.now_us >= until_us:
                raise Broken(f"regions lack replicas after new nodes have joined: {few}")
            self.loop.run_for(POLL_US)

    def _report(self, failure: str, anomalies: tuple[str, ...]) -> Report:
        told = [transfer.told for transfer in self._transfers.bank.transfers.values()]
        return replace(
            super()._report(failure, anomalies),
            void="" if self._transfers.report else "no majority was lost",
            operations=len(told),
            succeeded=told.count(Told.COMMITTED),
            unknown=told.count(Told.UNKNOWN),
        )


def _open(node: Node, opened: Callable[[Part], OpenedPart]) -> StoppedStore:
    names = sorted(name for name in node.parts if name != MANIFEST)
    workers = {WorkerId(int(name.removeprefix("worker-"))): opened(node.parts[name]) for name in names}
    return StoppedStore(opened(node.parts[MANIFEST]), workers, node.config.storage.checkpoint_bytes)


def overlay_of(engine: Reader, disk: MemoryDisk) -> OpenedPart:
    """The data of a process, opened so that changes do not reach it."""
    copy = MemoryDisk()
    for name in disk.names():
        copy.create(name)
        copy.append(name, disk.read(name, 0, disk.size(name)))
    return OpenedPart(OverlayEngine(engine), Wal(copy))


def _start_of(node: Node) -> StoreStart:
    return StoreStart(node.starts)


def _failing_at(sites: int) -> fault_sites.Hook:
    """A hook that lets the power fail at the site with this number. 0: never."""
    passed = 0

    def hook(_name: str) -> None:
        nonlocal passed
        passed += 1
        if passed == sites:
            raise Interrupted

    return hook


def _check_start_is_refused(node: Node) -> None:
    """Check that a store has no identity while its rewrite is unfinished."""
    engine = node.parts[MANIFEST].engine
    progress = read_progress(engine)
    if progress is not None and progress.step is not Step.DONE:
        try:
            read_identity(engine)
        except UnfinishedRecoveryError:
            return
        raise Broken(f"n{node.store_id} could start in the middle of its recovery")
