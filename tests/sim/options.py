"""The options of a run, which a seed determines before the run begins: the size of the cluster, its limits, and the
rates of all faults.

A fixed mix of faults finds only certain bugs. So each seed leaves out every fault with a probability of one half (swarm
testing, Groce 2012). Rates and delays differ by orders of magnitude, and limits are sometimes as small as possible.

Every configuration passes the checks of nokv.config. The same seed gives the same options on every machine.
"""

from collections.abc import Callable
from random import Random
from typing import Final

import msgspec
from msgspec import Struct

from nokv.config import (
    KIB,
    MIB,
    GcSection,
    LimitsSection,
    ManifestSection,
    NodeConfig,
    RaftSection,
    RouterSection,
    ScheduleSection,
    StorageSection,
    check,
    router_count,
)
from nokv.proto.formats import NEWEST_FORMAT
from nokv.testing.workloads.bank import Bank
from nokv.testing.workloads.catalog import WORKLOADS
from nokv.testing.workloads.counter import Counter
from nokv.testing.workloads.lists import Lists
from nokv.testing.workloads.pairs import Pairs
from nokv.testing.workloads.registers import Registers
from nokv.testing.workloads.ring import Ring
from nokv.testing.workloads.scans import Scans
from nokv.testing.workloads.serializable.lists import SerialLists, StrictLists
from nokv.testing.workloads.serializable.ranges import SerialRanges, StrictRanges
from nokv.testing.workloads.site import Workload
from nokv.testing.workloads.watch import Watching
from tests.sim.contention import Contention
from tests.sim.layers.lock import Locking
from tests.sim.layers.queue import Queueing
from tests.sim.layers.table import Records
from tests.sim.layers.timers import Timers
from tests.sim.order import Order
from tests.sim.races import Races

MS: Final = 1000
"""Microseconds."""
SECONDS: Final = 20
"""Virtual length of a run until the faults end."""
USUAL: Final = ("registers", "hot", "lists", "lists", "bank", "counter", "ring", "scans")
"""The workloads from which most seeds choose."""
SERIALIZABLE: Final = (SerialLists.name, SerialRanges.name)
"""The workloads from which the other seeds choose. They are drawn separately: a longer USUAL would change all options
of a seed, and the seeds of planted bugs would no longer find them."""
STRICT: Final = (StrictLists.name, StrictRanges.name)
LAYERS: Final = (Records.name, Queueing.name, Locking.name, Timers.name)
"""The workloads that run only on request: those that record snapshots and commits, and those of the layers."""
SERIALIZABLE_SHARE: Final = 0.25
PAIRS_SHARE: Final = 0.15
LATE_FAULTS: Final = ("late-requests", "late-relays", "lost-answer")
SCHEDULED_SHARE: Final = 0.25
"""Probability that the schedulers have other settings than the defaults."""
PATIENT_SHARE: Final = 0.2
"""Probability that one store has other timeouts than the rest."""
COLLECTED_SHARE: Final = 0.2
"""Probability that garbage collection removes old versions after seconds."""
ODD_SHARE: Final = 0.2
"""Probability that a limit has an unusual value. Each limit is drawn separately."""


class Options(Struct, frozen=True):
    """Times are in microseconds, rates in events per second of virtual time."""

    seed: int
    workload: str
    stores: int
    workers: tuple[int, ...]
    regions: int
    replicas: int
    clients: int
    think_us: int
    """Mean pause of a client's task between two operations."""
    base_us: int
    turn_us: tuple[int, ...]
    sync_us: tuple[int, ...]
    drift_ppm: tuple[int, ...]
    seconds: int
    rates: dict[str, float]
    config: NodeConfig
    patient: int = 0
    """The store with twice as many `election_ticks` as the other stores, as while an operator changes this setting. 0
    means no store."""
    timeout_s: float = 3.0
    """The timeout of the calls of the workload's clients."""
    is_eager: bool = False
    """Whether clients use a coordinator and a prefetched snapshot again at once after these have failed. Their usual
    pauses would take most of a run."""
    call_us: int = 0
    """The CPU time that workers report for a call. With a high value, few clients overload a worker."""
    data_format: int = NEWEST_FORMAT
    """The format of new data directories."""

    def describe(self) -> str:
        """The options in one line."""
        rates = " ".join(f"{name}={rate:.2f}" for name, rate in sorted(self.rates.items())) or "no faults"
        return (
            f"seed {self.seed} {self.workload}: format {self.data_format}, {self.stores} stores, "
            f"workers {self.workers}, {router_count(self.config)} routers, {self.regions} regions x "
            f"{self.replicas}, {self.clients} clients, {self.seconds} s; {rates}; odd: {self.odd()}"
            + (f"; n{self.patient} is patient" if self.patient else "")
        )

    def odd(self) -> str:
        """Settings that differ from the defaults."""
        default = NodeConfig()
        found: list[str] = []
        for name in ("raft", "storage", "limits", "router", "manifest", "gc"):
            ours, theirs = getattr(self.config, name), getattr(default, name)
            found += [
                f"{name}.{field}={getattr(ours, field)}"
                for field in ours.__struct_fields__
                if getattr(ours, field) != getattr(theirs, field)
            ]
        return " ".join(found) or "nothing"


def log_uniform(rng: Random, low: float, high: float) -> float:
    """A random value between `low` and `high`. Each order of magnitude is equally likely."""
    return float(low * (high / low) ** rng.random())


def draw(
    seed: int, *, kinds: tuple[str, ...], always: frozenset[str] = frozenset(), workload: str, seconds: int = SECONDS
) -> Options:
    """Draw the options of a seed. `kinds` are the faults to choose from, and `always` the faults that are never left
    out. `workload` has the names to choose from, separated by commas, or is empty for all usual workloads."""
    rng = Random(f"options {seed}")
    usual = rng.choice(USUAL)
    stores = rng.choice((3, 3, 3, 4, 5))
    rates = {kind: _rate(seed, kind, always=kind in always) for kind in kinds}
    options = Options(
        seed=seed,
        workload=_workload(seed, workload, usual),
        stores=stores,
        workers=tuple([rng.choice((1, 1, 2, 3, 4))] * stores),
        regions=rng.randint(1, 8),
        replicas=5 if stores == 5 and rng.random() < 0.3 else 3,
        clients=rng.randint(2, 4),
        think_us=int(log_uniform(rng, 40 * MS, 250 * MS)),
        base_us=int(log_uniform(rng, 50, 10 * MS)),
        turn_us=tuple(int(log_uniform(rng, 50, 3 * MS)) for _ in range(stores)),
        sync_us=tuple(int(log_uniform(rng, 100, 10 * MS)) for _ in range(stores)),
        drift_ppm=tuple(rng.randint(-1000, 1000) for _ in range(stores)),
        seconds=seconds,
        rates={kind: rate for kind, rate in rates.items() if rate},
        config=_with_apply_limit(seed, _with_gc(seed, _with_schedulers(seed, _with_hibernation(seed, _config(rng))))),
    )
    if options.workload == Contention.name:
        options = _with_hot_keys(options)
    if options.workload == Pairs.name:
        options = _with_late_commits(options, kinds, always)
    call_us = Random(f"cpu {seed}").choice((20, 20 * MS))
    return msgspec.structs.replace(
        options,
        patient=_slow_voter(options),
        config=_with_scrubs(seed, _with_routers(seed, _with_replicas(options))),
        call_us=call_us,
    )


def _workload(seed: int, names: str, usual: str) -> str:
    rng = Random(f"workload {seed}")
    if names:
        return rng.choice(names.split(","))
    if Random(f"pairs {seed}").random() < PAIRS_SHARE:
        return Pairs.name
    return rng.choice(SERIALIZABLE) if rng.random() < SERIALIZABLE_SHARE else usual


def _with_late_commits(options: Options, kinds: tuple[str, ...], always: frozenset[str]) -> Options:
    """Several regions, all faults that make commits late, and calls that wait for longer than garbage collection keeps
    the record of their commit. Other faults are rarer, because garbage collection needs all regions."""
    rates = {kind: rate if kind in always else rate / 10 for kind, rate in options.rates.items()}
    rates |= {kind: _rate(options.seed, kind, always=True) for kind in kinds if kind in LATE_FAULTS}
    gc = GcSection(lifetime_ms=1000, interval_ms=100, turn_ms=20)
    config = msgspec.structs.replace(options.config, gc=gc)
    return msgspec.structs.replace(
        options,
        regions=max(3, options.regions),
        rates=rates,
        timeout_s=10.0,
        config=config,
        is_eager=options.seed % 4 != 3,
    )


def _with_hot_keys(options: Options) -> Options:
    """More clients and several regions. The cluster is fast enough to serve all clients in turn within a timeout."""
    return msgspec.structs.replace(
        options,
        regions=max(4, options.regions),
        clients=2 * options.clients,
        base_us=min(max(options.base_us, 1 * MS), 3 * MS),
        turn_us=tuple(min(turn_us, 1 * MS) for turn_us in options.turn_us),
        sync_us=tuple(min(sync_us, 3 * MS) for sync_us in options.sync_us),
    )


def _slow_voter(options: Options) -> int:
    rng = Random(f"patient {options.seed}")
    if options.config.raft.election_ticks < RaftSection().election_ticks:
        return 0  # timeouts below a second must be the same on all nodes
    return rng.randint(1, options.stores) if rng.random() < PATIENT_SHARE else 0


def _with_replicas(options: Options) -> NodeConfig:
    """Choose the wanted number of replicas. In half of the seeds, regions should have a replica on every store. If
    there are more than three stores and schedulers act quickly, replicas are created during the run."""
    replicas = Random(f"replicas {options.seed}").choice((0, options.stores))
    config = options.config
    return msgspec.structs.replace(config, schedule=msgspec.structs.replace(config.schedule, replicas=replicas))


def _with_apply_limit(seed: int, config: NodeConfig) -> NodeConfig:
    """Choose how many entries a pass applies: the default number, a few commands, or one entry."""
    apply_bytes = Random(f"pace {seed}").choice((config.limits.apply_turn_bytes, 500, 1))
    return msgspec.structs.replace(config, limits=msgspec.structs.replace(config.limits, apply_turn_bytes=apply_bytes))


def _with_routers(seed: int, config: NodeConfig) -> NodeConfig:
    """Choose the number of routers of each node, whatever the number of its workers is. A run has too few clients for
    an automatic interval between timestamp requests, so some runs have a fixed one."""
    rng = Random(f"routers {seed}")
    routers = rng.choice((1, 1, 1, 2, 3))
    interval_ms = rng.choice((0, 4)) if routers > 1 else 0
    node = msgspec.structs.replace(config.node, routers=routers)
    router = msgspec.structs.replace(config.router, timestamp_interval_ms=interval_ms)
    return msgspec.structs.replace(config, node=node, router=router)


def _with_hibernation(seed: int, config: NodeConfig) -> NodeConfig:
    """Choose when regions hibernate: never, at once or after some time. So hibernation also happens during faults."""
    ticks = Random(f"hibernate {seed}").choice((0, 1, 2, 4, 8, 30))
    return msgspec.structs.replace(config, raft=msgspec.structs.replace(config.raft, hibernate_ticks=ticks))


def _with_schedulers(seed: int, config: NodeConfig) -> NodeConfig:
    """Give the schedulers short delays and low limits in a quarter of the seeds. Then they react within seconds to
    leaders, loads, sizes and stores that are down."""
    rng = Random(f"schedule {seed}")
    if rng.random() >= SCHEDULED_SHARE:
        return config
    schedule = ScheduleSection(
        interval_ms=rng.choice((200, 1000)),
        queue_max=rng.choice((0, 2, 64)),
        burst=rng.choice((1, 4)),
        cooldown_ms=rng.choice((500, 2000)),
        max_leaders=rng.choice((0, 1, 2)),
        balance_leaders=rng.random() < 0.5,
        spread_leaders=False,
        balance_replicas=rng.random() < 0.5,
        store_gone_s=rng.choice((2.0, 8.0)),
        split_by_size=rng.random() < 0.5,
        split_bytes=rng.choice((2000, 8000)),
        merge_small=rng.random() < 0.5,
        merge_bytes=rng.choice((200, 1000)),
        merge_requests_per_s=1000.0,
        merge_after_s=2.0,
        merge_fixed=True,
    )
    schedule = msgspec.structs.replace(schedule, structure_bytes=schedule.split_bytes)
    config = msgspec.structs.replace(config, schedule=schedule)
    check(config)
    return config


def _with_scrubs(seed: int, config: NodeConfig) -> NodeConfig:
    """Let each worker be scrubbed several times during the run."""
    interval_s = Random(f"scrub {seed}").choice((1.0, 3.0, 8.0))
    return msgspec.structs.replace(
        config, schedule=msgspec.structs.replace(config.schedule, scrub_interval_s=interval_s)
    )


def _with_gc(seed: int, config: NodeConfig) -> NodeConfig:
    """Let garbage collection remove old versions during the run, in a fifth of the seeds."""
    rng = Random(f"collect {seed}")
    if rng.random() >= COLLECTED_SHARE:
        return config
    gc = GcSection(
        lifetime_ms=rng.choice((1000, 2000, 5000)),
        interval_ms=rng.choice((100, 1000)),
        turn_ms=rng.choice((20, 100)),
        keys_per_turn=rng.choice((1, 8, 1024)),
        locks_per_turn=rng.choice((1, 1024)),
    )
    config = msgspec.structs.replace(config, gc=gc)
    check(config)
    return config


def _rate(seed: int, kind: str, *, always: bool) -> float:
    """How often a fault occurs, or 0 for never. The rate depends only on the fault's name and the seed, so a new fault
    does not change the rates of existing ones."""
    rng = Random(f"rate {seed} {kind}")
    left_out, rate = rng.random() < 0.5, log_uniform(rng, 0.3 if always else 0.03, 0.6)
    return 0.0 if left_out and not always else rate


def make_workload(options: Options) -> Workload:
    """The workload of a seed. The workload uses so few keys that clients conflict."""
    small: dict[str, Callable[[], Workload]] = {
        "registers": lambda: Registers(registers=8, sums=2),
        "hot": lambda: Registers(registers=2, sums=0),
        "stale": lambda: Registers(registers=3, sums=0, stale_readers=3),
        "lists": lambda: Lists(keys=6, length=20),
        "bank": lambda: Bank(accounts=8),
        "counter": lambda: Counter(counters=2),
        "pairs": lambda: Pairs(registers=6, counters=6),
        "ring": lambda: Ring(nodes=8),
        "scans": lambda: Scans(keys_each=12),
        "contention": lambda: Contention(),
        "order": Order,
        "races": Races,
        "watch": lambda: Watching(keys=10),
        "serial-lists": lambda: SerialLists(groups=4),
        "serial-ranges": lambda: SerialRanges(slots=6),
        "strict-lists": lambda: StrictLists(groups=3),
        "strict-ranges": lambda: StrictRanges(slots=6),
        "table": Records,
        "queue": Queueing,
        "lock": Locking,
        "timers": Timers,
        "snapshot-lists": lambda: SerialLists(groups=4, isolation="snapshot"),
        "snapshot-ranges": lambda: SerialRanges(slots=6, isolation="snapshot"),
    }
    return (small.get(options.workload) or WORKLOADS[options.workload])()


def _config(rng: Random) -> NodeConfig:
    def odd(usual: int, *choices: int) -> int:
        return rng.choice(choices) if rng.random() < ODD_SHARE else usual

    retain = odd(64, 2, 8, 4096)
    raft = RaftSection(
        election_ticks=odd(10, 6, 20, 40),
        max_message_bytes=odd(MIB, 1, 100, 1000),
        max_inflight=odd(256, 1, 2, 8),
        max_committed_bytes=odd(8 * MIB, 1, 1000),
        proposals_inflight_max=odd(8, 1, 2),
        proposal_eager_bytes=odd(64 * KIB, 1),
        log_retain_entries=retain,
        log_lag_entries_max=max(retain, rng.choice((100_000, 100, 30, 10))),
        snapshot_piece_bytes=odd(128 * KIB, 1, 100, 1000),
        snapshot_bytes_per_s=odd(32 * MIB, 10_000),
        peer_message_bytes_max=odd(8 * MIB, 2 * MIB + 256 * KIB),
    )
    storage = StorageSection(
        segment_bytes=odd(128 * KIB, 64 * KIB),
        checkpoint_bytes=odd(32 * KIB, 64, 2 * KIB, MIB),
        checkpoint_ms=odd(2000, 100, 5000),
        collect_bytes=odd(64 * KIB, 1),
        entry_cache_bytes=odd(MIB, 1, 1000),
        free_bytes_min=MIB,
        free_bytes_resume=2 * MIB,
    )
    limits = LimitsSection(
        entry_batch_bytes=odd(MIB, 1, 300),
        proposals_max=odd(4096, 1, 2),
        requests_waiting_max=odd(16_384, 4, 16),
        inbox_messages_max=odd(256, 1, 2),
        apply_backlog_entries_max=odd(8192, 1, 2),
        scan_page_keys_max=odd(10_000, 1, 3),
    )
    limits = msgspec.structs.replace(limits, proposals_max=min(limits.proposals_max, limits.requests_waiting_max))
    router = RouterSection(
        messages_per_turn_max=odd(256, 1, 4),
        link_hwm=odd(1024, 1, 2),
        link_send_hwm=odd(64, 1, 2),
        worker_queue_frames_max=odd(8192, 2, 16),
    )
    manifest = ManifestSection(tso_window_ms=odd(3000, 100, 10_000), heartbeat_ms=odd(1000, 200))
    config = NodeConfig(raft=raft, storage=storage, limits=limits, router=router, manifest=manifest)
    check(config)
    return config
