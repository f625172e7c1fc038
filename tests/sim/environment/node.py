"""A simulated node: routers, manifest and workers, and the supervisor that restarts them.

The supervisor follows the rules of nokv.node.supervision.restarts. A killed process loses the data in its memory. A
node that loses its power also loses the data that was not synced. The package `faults` decides when this happens.
"""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final

import msgspec

from nokv.config import NodeConfig, router_count
from nokv.control.leader.tso import Oracle
from nokv.control.stores.majority_clock import MajorityClock
from nokv.manifest import bootstrap
from nokv.manifest.bootstrap import finish_snapshot, open_group_zero
from nokv.manifest.catalog import read_offline
from nokv.manifest.core import ManifestCore
from nokv.manifest.group_zero.state_machine import ControlMachine
from nokv.manifest.identity import RetiredError
from nokv.manifest.moves.placement import Progress, needs_rehoming
from nokv.manifest.moves.rehoming import Rehoming
from nokv.node.supervision.restarts import GiveUp, RestartPolicy
from nokv.proto.ids import ClusterId, Incarnation, StoreId, WorkerId
from nokv.proto.placement.repairs import Action, DamageReport
from nokv.proto.replication.link import TO_ORACLE, by_link
from nokv.proto.stores import StoreStart
from nokv.runtime.exit_codes import EXIT_DATA_DIR, EXIT_RETIRED, EXIT_UNEXPECTED
from nokv.status.process_status import router_name
from nokv.storage.datadir import Condition
from nokv.storage.engine import CorruptionError, Engine, StorageError
from nokv.storage.wal.log import Wal
from nokv.storage.worker_files import begin_log
from nokv.workers.admission import mvcc_limits
from nokv.workers.base.meter import Meter
from nokv.workers.damage.findings import Findings
from nokv.workers.damage.quarantine import Quarantine
from nokv.workers.loop import Core, Loop
from nokv.workers.transport.connections import Transport
from nokv.workers.worker import Worker
from tests.sim.environment.clock import NodeClock
from tests.sim.environment.cpu import Quota
from tests.sim.environment.disk import DiskPace, Part
from tests.sim.environment.loop import VirtualLoop
from tests.sim.environment.network import Network
from tests.sim.environment.process import LoopProcess, Process, SimLink, SimSurroundings
from tests.sim.environment.router import LINK_US, RouterProcess, send_to
from tests.sim.environment.sites import Sites
from tests.sim.trace import Trace

START_US: Final = 20_000
"""Time from the start of a process to its first pass."""
START_AGAIN_US: Final = 500_000
"""Time until the node tries to start again after a disk has prevented its start."""
KILLED: Final = -9
ROUTER: Final = "router"
MANIFEST: Final = "manifest"
MOVER: Final = "mover"
"""Name of the process that moves regions before the other processes start, if the number of workers has changed."""


class Interrupted(Exception):
    """The power fails while regions are moved."""


class OpenedPart(msgspec.Struct):
    """The data of a worker on disk, which is opened to move regions before a start."""

    engine: Engine
    wal: Wal


def names_of(workers: int) -> tuple[str, ...]:
    """The names of a node's processes in the order of their start, without the routers after the first."""
    return ROUTER, MANIFEST, *(f"worker-{index}" for index in range(workers))


class Node:
    """One store. `names` has the names of its processes: router, manifest, worker-0, ... `router_names` has the names
    of all its routers: router, router-1, ..."""

    def __init__(
        self,
        loop: VirtualLoop,
        net: Network,
        trace: Trace,
        rng: Random,
        *,
        config: NodeConfig,
        founding: bootstrap.Founding,
        clock: NodeClock,
        turn_us: int,
        sync_us: int,
        call_us: int,
        sites: Sites,
        data_format: int,
    ) -> None:
        self._events: Final = loop
        self._net: Final = net
        self._trace: Final = trace
        self._rng: Final = rng
        self.config = config
        self.store_id: Final = config.node.store_id
        self._founding: Final = founding
        self.clock: Final = clock
        self._sites: Final = sites
        self.turn_us = turn_us
        self.call_us = call_us
        self.pace: Final = DiskPace(loop, Random(rng.getrandbits(64)), sync_us=sync_us)
        self.names = names_of(config.node.workers)
        self.router_names: Final = tuple(map(router_name, range(router_count(config))))
        self.quota: Quota | None = None
        """The CPU quota of each worker."""
        self.parts: Final = {name: Part(loop, self.pace) for name in self.names[1:]}
        self.rehomed = 0
        """Number of regions that were moved because the node started with another number of workers."""
        self.after_turn: Callable[[LoopProcess], None] | None = None
        self.before_replacement: Callable[[Part], None] = lambda _part: None
        """Called with the files that a worker is about to put aside."""
        self._findings: Final[dict[str, Findings]] = {}

        self.on = False
        self.ready = False
        self.refuses_to_start = False
        self.damaged = False
        self.incarnation = 0
        self.starts = 0
        """How often the node was started with its current disks."""
        self.layouts = 0
        """How often the logs of the node's workers were recreated."""
        self.data_format = data_format
        """The format of the node's data directory."""
        self.children: dict[str, Process] = {}
        self.links: dict[bytes, LoopProcess] = {}
        self._unsent: Final[list[list[tuple[LoopProcess, bytes, list[bytes]]]]] = [[] for _ in self.router_names]
        """For each router: the messages that wait until it runs."""
        self._policies: dict[str, RestartPolicy] = {}
        self.clock_stall_us: Callable[[], int] | None = None

    @property
    def _all_names(self) -> tuple[str, ...]:
        return *self.names, *self.router_names[1:]

    # ---- power -----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the supervisor and all processes."""
        assert not self.on
        if not self._rehome():
            return
        self.on = True
        self.ready = False
        self.incarnation += 1
        self.starts += 1
        self._trace.event(f"n{self.store_id} starts")
        self._policies = {name: RestartPolicy(Random(self._rng.getrandbits(64))) for name in self._all_names}
        for name in self._all_names:
            self._events.after(START_US + self._rng.randrange(START_US), self._start_child, name, self.incarnation)

    def set_workers(self, workers: int) -> None:
        """Use another number of workers at the next start."""
        assert not self.on
        self.config = node_config(self.config, self.store_id, workers)
        self.names = names_of(workers)
        for name in self.names[1:]:
            self.parts.setdefault(name, Part(self._events, self.pace))

    def _rehome(self) -> bool:
        """Move regions if the number of workers has changed. Sometimes the power fails during the moves.

        Returns False if a disk has failed. A node with a failed disk is started again later.
        """
        catalog = read_offline(self.parts[MANIFEST].engine)
        if catalog is None or not needs_rehoming(catalog.identity, catalog.entries, self.config.node.workers):
            self._forget_parts()
            return True
        self.layouts += 1
        mover = LoopProcess(self._events, MOVER, clock=self.clock, turn_us=self.turn_us, exited=self._exited)
        cut_after, moved = self._rng.randrange(8), list[int]()
        try:
            self._sites.run(self.store_id, mover, lambda: moved.append(self._move_on(cut_after)))
        except StorageError as error:
            return self._not_rehomed(error)
        if not moved:
            return self._not_rehomed("who did it has died")
        self.rehomed += moved[0]
        self._trace.event(f"n{self.store_id} {self.config.node.workers} workers: {moved[0]} regions moved")
        self._forget_parts()
        return True

    def _move_on(self, cut_after: int) -> int:
        """Move regions. If the power fails after some of the moves, repeat them. Returns the number of
        moved regions."""

        def note(progress: Progress) -> None:
            if progress.moved == cut_after:
                raise Interrupted

        try:
            return self._move_regions(note)
        except Interrupted:
            self._trace.event(f"n{self.store_id} loses its power while regions move")
            for part in self.parts.values():
                part.power_failed(self._rng)
            return self._move_regions(lambda _progress: None)

    def _move_regions(self, note: Callable[[Progress], None]) -> int:
        storage = self.config.storage

        def opened(worker_id: WorkerId) -> OpenedPart:
            part = self.parts.setdefault(f"worker-{worker_id}", Part(self._events, self.pace))
            wal = Wal(part.disk, segment_bytes=storage.segment_bytes, cache_bytes=storage.entry_cache_bytes)
            return OpenedPart(part.engine, wal)

        return (
            Rehoming(
                self.parts[MANIFEST].engine,
                opened,
                store_id=StoreId(self.store_id),
                workers=self.config.node.workers,
                checkpoint_bytes=storage.checkpoint_bytes,
                note=note,
            )
            .run()
            .moved
        )

    def _not_rehomed(self, why: StorageError | str) -> bool:
        self._trace.event(f"n{self.store_id} could not move its regions: {why}")
        if isinstance(why, CorruptionError):
            assert self.damaged, f"n{self.store_id} finds damage where there is none: {why}"
            self.refuses_to_start = True
        for part in self.parts.values():
            part.process_died()
        self._events.after(START_AGAIN_US, self._start_again)
        return False

    def _start_again(self) -> None:
        if not self.on and not self.refuses_to_start:
            self.start()

    def _forget_parts(self) -> None:
        """Create and remove directories for the new number of workers."""
        for name in [name for name in self.parts if name not in self.names]:
            del self.parts[name]
        for name in self.names[1:]:
            self.parts.setdefault(name, Part(self._events, self.pace))

    def kill(self) -> None:
        """Kill all processes of the node. Written data is kept."""
        self._trace.event(f"n{self.store_id} is killed")
        self._end_all()

    def power_off(self) -> None:
        """Kill all processes, and keep the synced data and a random part of the other data."""
        self._trace.event(f"n{self.store_id} loses its power")
        self._end_all()
        for part in self.parts.values():
            part.power_failed(self._rng)

    def _end_all(self) -> None:
        self.on = False
        self.incarnation += 1
        for name in self._all_names:
            self._end_child(name)

    def _end_child(self, name: str) -> bool:
        child = self.children.pop(name, None)
        if child is None:
            return False
        child.kill()
        if isinstance(child, RouterProcess):
            self._net.routers[self.store_id].remove(child)
        else:
            self.parts[name].process_died()
        return True

    # ---- children --------------------------------------------------------------------------------------------------

    def kill_child(self, name: str) -> bool:
        """Kill one process, which the supervisor will notice. Returns False if the process is not running."""
        if name not in self.children:
            return False
        self._trace.event(f"n{self.store_id} {name} is killed")
        self._end_child(name)
        self._supervise(name, KILLED)
        return True

    def _exited(self, child: Process, code: int) -> None:
        """Handle a process that has ended by itself."""
        assert code != EXIT_DATA_DIR or self.damaged, f"n{self.store_id} {child.name} finds damage where there is none"
        self._trace.event(f"n{self.store_id} {child.name} exits with {code}")
        if self._end_child(child.name):
            self._supervise(child.name, code)

    def _supervise(self, name: str, code: int) -> None:
        now_ms = self.clock.boot_ms()
        decision = self._policies[name].on_exit(now_ms, code, node_was_ready=self.ready)
        if isinstance(decision, GiveUp):
            self._trace.event(f"n{self.store_id} gives up: exit code {decision.exit_code}")
            self.refuses_to_start |= decision.exit_code in (EXIT_DATA_DIR, EXIT_RETIRED)
            self._end_all()
            return
        wait_us = (decision.at_ms - now_ms) * 1000 + START_US
        self._events.after(wait_us, self._start_child, name, self.incarnation)

    def _start_child(self, name: str, incarnation: int) -> None:
        if not self.on or incarnation != self.incarnation:
            return
        assert name not in self.children
        self._trace.event(f"n{self.store_id} {name} runs")
        self._policies[name].started(self.clock.boot_ms())
        if name in self.router_names:
            self._start_router(self.router_names.index(name))
            return
        process = LoopProcess(self._events, name, clock=self.clock, turn_us=self.turn_us, exited=self._exited)
        process.guard = partial(self._sites.run, self.store_id, process)
        process.after_turn = self._note_turn
        process.clock_stall_us = self.clock_stall_us
        if name != MANIFEST:
            process.quota = lambda: self.quota
        self.children[name] = process
        if self.parts[name].condition.finding:
            self._quarantine(process)
            return
        self._load_findings(process, None)
        try:
            process.guard(lambda: self._open(process, manifest=name == MANIFEST))
        except RetiredError:
            process.exit(EXIT_RETIRED)
        except CorruptionError as error:
            self._trace.event(f"n{self.store_id} {name}: {error}")
            assert self.damaged, f"n{self.store_id} {name} refuses data that nothing has damaged: {error}"
            process.exit(process.on_damage(error))
        except StorageError as error:
            self._trace.event(f"n{self.store_id} {name}: {error}")
            process.exit(EXIT_UNEXPECTED)

    def _load_findings(self, process: LoopProcess, order: Action | None) -> Findings:
        """See nokv.workers.__main__."""
        part = self.parts[process.name]
        findings = self._findings[process.name] = Findings(part.condition, self.starts, part.write_condition)

        def on_damage(error: CorruptionError) -> int:
            assert self.damaged, f"n{self.store_id} {process.name} finds damage where there is none: {error}"
            return EXIT_DATA_DIR if process.name == MANIFEST else findings.process_ends(error, order)

        process.on_damage = on_damage
        return findings

    def _quarantine(self, process: LoopProcess) -> None:
        """See nokv.workers.damage.process."""
        worker_id = WorkerId(int(process.name.removeprefix("worker-")))
        identity = b"w%d" % worker_id
        is_usable = self._load_findings(process, None).is_usable
        report = DamageReport(worker_id, Incarnation(self._rng.getrandbits(63)), is_usable)
        process.link = self._link(process, identity)
        process.quarantine = Quarantine(report, process.link), partial(self._follow_order, process)
        self.links[identity] = process
        process.wake_now()

    def _follow_order(self, process: LoopProcess, order: Action) -> None:
        self._trace.event(f"n{self.store_id} {process.name} has the order {order.name}")
        if order is Action.REPLACE:
            old = self.parts[process.name]
            self.before_replacement(old)
            new = self.parts[process.name] = Part(self._events, self.pace)
            new.condition = Condition(replacements=old.condition.replacements + 1)
            begin_log(new.disk, new.condition.replacements)
        self._load_findings(process, order)
        self._open(process, manifest=False)

    def _link(self, process: LoopProcess, identity: bytes) -> SimLink:
        # also for data that the kernel has not written yet
        receive_max = self.config.router.link_send_hwm + self.config.router.link_hwm
        return SimLink(lambda parts: self._to_links(process, identity, parts), process.arrived, receive_max=receive_max)

    def _note_turn(self, process: LoopProcess) -> None:
        if not self.ready:
            running = [self.children.get(name) for name in self._all_names]
            self.ready = not any(getattr(child, "quarantine", None) for child in running) and all(
                child is not None and getattr(getattr(child, "core", None), "assigned", True) for child in running
            )
        if self.after_turn is not None:
            self.after_turn(process)

    def _start_router(self, index: int) -> None:
        router = RouterProcess(
            self._events,
            index,
            config=self.config,
            incarnation=Incarnation(self._rng.getrandbits(63)),
            clock=self.clock,
            processes=self.links,
            turn_us=self.turn_us,
            exited=self._exited,
        )
        self.children[router.name] = router
        self._net.routers.setdefault(self.store_id, []).append(router)
        waiting, self._unsent[index] = self._unsent[index], []
        for process, identity, parts in waiting:
            if process.alive:
                self._events.after(LINK_US, router.deliver_link, identity, parts)

    def _open(self, process: LoopProcess, *, manifest: bool) -> None:
        """Open the files of a process, as a real process does before its loop runs."""
        part = self.parts[process.name]
        storage = self.config.storage
        wal = Wal(part.disk, segment_bytes=storage.segment_bytes, cache_bytes=storage.entry_cache_bytes)
        core = self._open_manifest(process, part, wal) if manifest else self._open_worker(process, part, wal)
        identity = b"m" if manifest else b"w%d" % core._worker_id  # type: ignore[attr-defined]
        link = self._link(process, identity)
        work = partial(_work_of, core.host.meter)
        surroundings = SimSurroundings(
            self._events,
            self.clock,
            self.pace,
            process.ready,
            process.wake_now,
            work=work,
            call_us=lambda: self.call_us,
        )
        surroundings.guard = part.engine.guard = process.guard
        open_pipe = self._open_pipe(process)
        transport = Transport(self.config, core.hello_to, open_pipe)  # type: ignore[arg-type]
        loop = Loop(core, self.config, link, transport, part.disk.free_bytes, surroundings)
        self.links[identity] = process
        process.begin(core, link, loop, surroundings)

    def _open_pipe(self, process: LoopProcess) -> Callable[[object], object]:
        def open_pipe(info: object) -> object:
            target: int = info.id  # type: ignore[attr-defined]
            return self._net.peer_pipe(self.store_id, target, lambda: process.stall_us)

        return open_pipe

    def _open_worker(self, process: LoopProcess, part: Part, wal: Wal) -> Core:
        return Worker(
            config=self.config,
            limits=mvcc_limits(self.config),
            worker_id=WorkerId(int(process.name.removeprefix("worker-"))),
            incarnation=Incarnation(self._rng.getrandbits(63)),
            pid=1,
            engine=part.engine,
            wal=wal,
            clock_ms=process.clock_ms,
            rng=Random(self._rng.getrandbits(64)),
            claim=part.claim,
            findings=self._findings[process.name],
        )

    def _open_manifest(self, process: LoopProcess, part: Part, wal: Wal) -> Core:
        config, engine = self.config, part.engine
        store_id = StoreId(self.store_id)
        random_id = ClusterId(self._rng.getrandbits(62) | 1)
        finish_snapshot(config, engine, wal)
        run = StoreStart(self.starts, b"%d" % self.starts, self.layouts, b"%d" % (self.starts - 1))
        started = bootstrap.start(
            engine,
            msgspec.structs.replace(self._founding, start=run),
            store_id=store_id,
            workers=config.node.workers,
            random_cluster_id=random_id,
            nonce=random_id.to_bytes(8),
        )
        part.claim(started.identity.cluster_id, started.identity.store_id)
        incarnation = Incarnation(self._rng.getrandbits(63))
        oracle = Oracle(window_ms=config.manifest.tso_window_ms, count_max=config.manifest.tso_count_max)
        clock = MajorityClock(started.identity.store_id, self.clock.wall_ms, process.clock_ms)
        machine = ControlMachine(started.control, started.group_zero, oracle, incarnation, clock)
        rng = Random(self._rng.getrandbits(64))
        host = open_group_zero(
            config, engine, wal, machine, incarnation, clock_ms=process.clock_ms, rng=rng, joins=started.joins
        )
        return ManifestCore(
            config=config,
            started=started,
            host=host,
            machine=machine,
            engine=engine,
            wal=wal,
            incarnation=incarnation,
            pid=1,
            clock_ms=process.clock_ms,
            raise_directory=self._raise_directory,
        )

    def _raise_directory(self, data_format: int) -> int:
        if data_format > self.data_format:
            self._trace.event(f"n{self.store_id} has data format {data_format}")
            self.data_format = data_format
        return self.data_format

    def _to_links(self, process: LoopProcess, identity: bytes, parts: list[bytes]) -> bool:
        """Send a message of a process. Returns False if a pipe is full."""
        taken = True
        for name, share in by_link(parts, len(self.router_names)).items():
            if name.startswith(TO_ORACLE):
                taken &= self._to_process(process, b"w" + name[1:] if identity == b"m" else b"m", share)
            else:
                taken &= self._to_router(name[0], process, identity, share)
        return taken

    def _to_process(self, sender: LoopProcess, identity: bytes, parts: list[bytes]) -> bool:
        receiver = self.links.get(identity)
        if receiver is None or not receiver.alive or receiver.link is None or receiver.link.full:
            return False
        send_to(receiver, parts, self._events, sender.stall_us)
        return True

    def _to_router(self, index: int, process: LoopProcess, identity: bytes, parts: list[bytes]) -> bool:
        router, unsent = self.children.get(self.router_names[index]), self._unsent[index]
        if isinstance(router, RouterProcess):
            self._events.after(LINK_US + process.stall_us, router.deliver_link, identity, parts)
        elif sum(sender is process for sender, _identity, _parts in unsent) < self.config.router.link_hwm:
            unsent.append((process, identity, parts))
        else:
            return False
        return True

    # ---- what others look at ---------------------------------------------------------------------------------------

    @property
    def announced_format(self) -> int:
        """The data format that the manifest has sent to the routers and workers. 0 if the manifest is not running."""
        cores = (process.core for process in self.processes())
        return next((core.processes._data_format for core in cores if isinstance(core, ManifestCore)), 0)

    @property
    def has_findings(self) -> bool:
        """Whether a worker knows that its files are damaged."""
        return any(part.condition.finding for part in self.parts.values())

    def processes(self) -> list[LoopProcess]:
        """The manifest and the workers that are running."""
        return [child for child in self.children.values() if isinstance(child, LoopProcess) and child.core is not None]


def _work_of(meter: Meter) -> int:
    """All work of a process, in calls. The weights differ from those that the workers assume, as real ones do."""
    return meter.reads + 3 * meter.writes // 2 + meter.applied_commands + 3 * meter.applied_entries


def node_config(base: NodeConfig, store_id: int, workers: int) -> NodeConfig:
    """The configuration of one node, derived from `base`."""
    return msgspec.structs.replace(
        base,
        node=msgspec.structs.replace(base.node, store_id=store_id, workers=workers, routers=base.node.routers or 1),
    )
