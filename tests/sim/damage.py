"""Runs in which the files of workers are damaged during other faults: on one node with an even seed, and on two or
three nodes with an odd seed.

- A store gives up no replica that an intact worker runs.
- A store gives up no replica after it has learnt that the other replicas are no intact majority.
- Files are replaced only if they are damaged, and only after their regions have removed all replicas in them.
- Known damage of records ends a worker only for an entry that has not met it before.
- A cluster with one damaged node repairs it, and the regions get all voters back.
- With several damaged nodes, the remaining damage disappears after the faults, as if an operator had replaced a cable.
  The usual checks then prove that no write was lost.
"""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final

from msgspec.structs import replace

from nokv.manifest.core import ManifestCore
from nokv.proto.ids import StoreId
from nokv.proto.region import Region
from nokv.region.membership import conf_state_of
from nokv.status.health import has_quorum
from nokv.storage.engine import CorruptionError
from nokv.workers.replica.states import State
from tests.sim.environment.disk import Part
from tests.sim.environment.loop import US_PER_S
from tests.sim.environment.node import MANIFEST, Node
from tests.sim.environment.process import LoopProcess
from tests.sim.faults.site import power_off_action
from tests.sim.options import MS, Options, draw
from tests.sim.watch import Broken
from tests.sim.world import World

NEVER: Final = frozenset({"bit-rot", "other-workers", "change-members", "joint-cut", "leave"})
"""Faults after which a node may refuse to start, or a region may have too few voters for a repair."""
REPAIRED_WITHIN_US: Final = 60 * US_PER_S
OPERATOR_US: Final = 8 * US_PER_S
"""Time after the faults at which the damage of several nodes disappears."""


def draw_damage(seed: int, kinds: tuple[str, ...], always: frozenset[str], workload: str, seconds: int) -> Options:
    """The options of a seed. `add-replicas` is on, because it completes a repair that a crash has interrupted."""
    kinds = tuple(kind for kind in kinds if kind not in NEVER)
    options = draw(seed, kinds=kinds, always=always, workload=workload, seconds=seconds)
    schedule = replace(options.config.schedule, replicas=options.replicas)
    return replace(options, config=replace(options.config, schedule=schedule))


class DamageWorld(World):
    """A cluster whose workers get damaged files."""

    def __init__(self, options: Options, out: Callable[[str], None] | None = None) -> None:
        super().__init__(options, out)
        self._rng: Final = Random(f"damage {options.seed}")
        count = self._rng.choice((2, 3)) if options.seed % 2 else 1
        self._victims: Final = self._rng.sample(list(self.cluster.nodes.values()), count)
        self._undos: Final[dict[Part, Callable[[], None]]] = {}
        """All files that were ever damaged."""
        self._newest: Final[dict[int, Region]] = {}
        """The newest description of each region that a replica has applied."""
        self._needs: Final[dict[int, object]] = {}
        self._replaced = 0
        self._unopenable: Final[set[Part]] = set()
        """The files whose log was damaged when a process had to open it."""
        self._rot_rng: Final = Random(f"rot {options.seed}")
        self._homes: Final[dict[int, object]] = {}
        """Peer id -> the engine in which the replica has run last."""
        assert self.cluster.after_turn is not None
        self._watch_turn: Final = self.cluster.after_turn
        self.cluster.after_turn = self._note_turn
        for node in self.cluster.nodes.values():
            node.after_turn = self._note_turn
            node.before_replacement = partial(self._check_replacement, node)

    def _run_faults(self) -> None:
        span_us = self.options.seconds * US_PER_S // 2
        for node in self._victims * 2:
            self.loop.after(self._rng.randrange(span_us), self._damage, node)
        if self.options.seed % 4 == 3:
            for node in self._victims:
                self.loop.after(self._rot_rng.randrange(span_us), self._damage_open_log, node)
        super()._run_faults()
        self.cluster.heal()
        if len(self._victims) > 1:
            self._wait_for_repair(OPERATOR_US)
            self._remove_damage()
        if lack := self._wait_for_repair(REPAIRED_WITHIN_US):
            raise Broken(f"no repair: {lack}")
        self.results.append(f"{len(self._undos)} damaged on {len(self._victims)} nodes, {self._replaced} replaced")

    # ---- damage ----------------------------------------------------------------------------------------------------

    def _damage(self, node: Node) -> None:
        name = self._rng.choice(node.names[2:])
        part = node.parts[name]
        if part in self._undos:
            return
        node.damaged = True
        self.cluster.faults["damage"] += 1
        segment = next(iter(part.disk.names()), "")
        if segment and part.durable_middle(segment) and self._rng.random() < 0.3:
            self.trace.event(f"n{node.store_id} {name} has a damaged log")
            node.kill_child(name)
            self._unopenable.add(part)
            self._undos[part] = partial(part.disk.flip_bit, segment, 0, 0)
            self._undos[part]()
        else:
            self.trace.event(f"n{node.store_id} {name} has damaged records")
            part.engine.damage(share=self._rng.choice((0.0, 0.0, 0.2)))
            self._undos[part] = part.engine.mend
            self.loop.after(self._rng.randrange(2 * US_PER_S), self._scrub, node, name, part)
        if self._rng.random() < 0.3:
            crash = power_off_action(self.cluster, node.store_id, 200 * MS)
            self.cluster.sites.arm(node.store_id, "repair.tombstone", 1, crash)

    def _damage_open_log(self, node: Node) -> None:
        """Damage the log of a running worker, and request a scrub."""
        name = self._rot_rng.choice(node.names[2:])
        part = node.parts[name]
        process = node.children.get(name)
        if part in self._undos or process not in node.processes() or not process.core.assigned:
            return
        segment = part.disk.names()[0]
        node.damaged = True
        self.cluster.faults["damage"] += 1
        self.trace.event(f"n{node.store_id} {name} has a damaged log while it runs")
        self._undos[part] = partial(_flip_unless_replaced, part, segment)
        self._undos[part]()
        self._unopenable.add(part)  # another fault may end the process before the scrub
        process.core.scrubber.request(self._rot_rng.getrandbits(63), process.clock_ms())

    def _scrub(self, node: Node, name: str, part: Part) -> None:
        """Let a worker find the damage that no request has met."""
        if part.condition.finding or not part.engine.is_damaged:
            return
        if process := node.children.get(name):
            process.exit(process.on_damage(CorruptionError("simulated finding of a scrub")))
        self.loop.after(US_PER_S, self._scrub, node, name, part)

    def _remove_damage(self) -> None:
        for undo in self._undos.values():
            undo()
        for node in self._victims:
            if node.has_findings:
                node.kill()
                node.start()

    # ---- checks ----------------------------------------------------------------------------------------------------

    def _note_turn(self, process: LoopProcess) -> None:
        self._watch_turn(process)
        core = process.core
        if process.name != MANIFEST:
            part = self.cluster.nodes[core.store_id].parts[process.name]
            if part.condition.ends and part not in self._unopenable:
                raise Broken(f"known damage has ended n{core.store_id} {process.name} again: {part.condition.finding}")
            for replica in core.host.replicas.values():
                self._homes[replica.peer_id] = core.engine
                if replica.region.epoch >= self._newest.get(replica.region_id, replica.region).epoch:
                    self._newest[replica.region_id] = replica.region
        elif self._needs.get(core.store_id) is not core.repairs.needs:
            self._needs[core.store_id] = core.repairs.needs
            self._check_given_up(core)

    def _check_given_up(self, manifest: ManifestCore) -> None:
        node = self.cluster.nodes[manifest.store_id]
        intact = [one for one in node.processes() if node.parts[one.name] not in self._undos]
        for region_id, peer_id in manifest.repairs.needs.given_up.items():
            for process in intact:
                replica = process.core.host.replicas.get(region_id)
                if replica is not None and replica.peer_id == peer_id and replica.state is not State.AWAITING_MERGE:
                    raise Broken(f"n{node.store_id} gives up its intact replica of r{region_id}")
            region = manifest.machine.state.directory.get(region_id)
            if region is None or region.peer(peer_id) is None:
                continue
            others = (manifest.heartbeats.store(peer.store_id) for peer in region.peers if peer.id != peer_id)
            sound = {one.heartbeat.store.id for one in others if one and region_id not in one.heartbeat.repairs.damaged}
            if not has_quorum(region, sound):
                raise Broken(f"n{node.store_id} gives up r{region_id} without an intact majority")

    def _check_replacement(self, node: Node, part: Part) -> None:
        if part not in self._undos:
            raise Broken(f"n{node.store_id} replaces intact files")
        self._replaced += 1
        for region in self._regions():
            peer = region.peer_on(StoreId(node.store_id))
            if peer is not None and self._homes.get(peer.id) is part.engine:
                raise Broken(f"n{node.store_id} replaces files that {region.describe()} relies on")

    def _regions(self) -> list[Region]:
        """The newest descriptions, without regions that were merged away."""
        known = self._newest.values()
        return [
            one
            for one in known
            if not any(one.overlaps(other) and one.epoch.version < other.epoch.version for other in known)
        ]

    def _wait_for_repair(self, within_us: int) -> str:
        until_us = self.loop.now_us + within_us
        while self._lack() and self.loop.now_us < until_us:
            self.loop.run_for(200 * MS)
            self.cluster.heal()  # starts a node whose start has failed too often
        return self._lack()

    def _lack(self) -> str:
        for node in self._victims:
            if node.has_findings or any(part.engine.is_damaged for part in node.parts.values()):
                return f"n{node.store_id} is still damaged"
        short = (one for one in self._regions() if len(conf_state_of(one).voters) < self.options.replicas)
        return next((f"{region.describe()} lacks a voter" for region in short), "")


def _flip_unless_replaced(part: Part, segment: str) -> None:
    if segment in part.disk.names():
        part.disk.flip_bit(segment, 0, 0)
