"""A cluster of nodes on one heap of events, with faults that occur at the rates of the seed.

After `heal`, no further fault occurs, and all nodes recover. Clients are in world.py and clients.py. Checks of the
cluster's state are in watch.py.
"""

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Final

from msgspec.structs import replace

from nokv.manifest.bootstrap import Founding
from nokv.proto.control import StoreInfo
from nokv.proto.ids import ClusterId, StoreId
from nokv.runtime.topology import presplit
from nokv.storage.datadir import JoinRecord
from tests.sim.environment.clock import NodeClock
from tests.sim.environment.loop import US_PER_S, VirtualLoop
from tests.sim.environment.network import FIRST_CLIENT, Network
from tests.sim.environment.node import ROUTER, Node, node_config
from tests.sim.environment.process import LoopProcess
from tests.sim.environment.router import RouterProcess
from tests.sim.environment.sites import Sites
from tests.sim.faults import FAULTS, Fault, Undo
from tests.sim.options import MS, Options, log_uniform
from tests.sim.trace import Trace

CLUSTER_ID: Final = ClusterId(5)


class Cluster:
    """Nodes 1 to n with the options of a seed."""

    def __init__(self, options: Options, loop: VirtualLoop, trace: Trace) -> None:
        self.options: Final = options
        self.loop: Final = loop
        self.trace: Final = trace
        self._rng: Final = Random(f"cluster {options.seed}")
        self._fault_rngs: Final = {name: Random(f"fault {options.seed} {name}") for name in options.rates}
        self.net: Final = Network(loop, Random(f"net {options.seed}"), trace, base_us=options.base_us)
        infos = tuple(StoreInfo(StoreId(at), f"c{at}:1", f"p{at}:1") for at in range(1, options.stores + 1))
        topology = presplit(CLUSTER_ID, infos, regions=options.regions, replicas=options.replicas)
        self.regions: Final = topology.regions
        self._founding: Final = Founding(CLUSTER_ID, infos, topology.regions, topology.leaders, topology.next_id())
        self.sites: Final = Sites()
        self.addresses: Final = {info.client_addr: int(info.id) for info in infos}
        self.joined: Final[list[int]] = []
        """Stores that have joined during the run."""
        self.joining = False
        """Whether a node has requested to join and has no response yet."""
        self.nodes: Final = {int(info.id): self._founder(info.id, waits=False) for info in infos}

        self.damaged_store = 0
        """The only store whose disk may be damaged."""
        self.faults: Final[Counter[str]] = Counter()
        self._undos: dict[int, Undo] = {}
        self._next_undo = 0
        self._healthy_us = 0
        self._calm_since_us: int | None = loop.now_us
        self.breaking = False
        self.after_turn: Callable[[LoopProcess], None] | None = None
        """The check of each pass of a node that joins."""
        self.kill_client: Callable[[int], None] = lambda _seat: None

    def _founder(self, store_id: int, *, waits: bool) -> Node:
        absent = () if waits else tuple(info.id for info in self._founding.stores)
        return self._node(store_id, replace(self._founding, absent=absent))

    def empty_disks(self, store_id: int, *, waits: bool = True) -> Node:
        """Give a stopped founder empty disks. Returns the node with the old disks, which can be put back into `nodes`.

        The new node has no `after_turn`, because it has forgotten its votes.
        `waits` False: the node does not wait for the other founders, as in version 0.3.
        """
        before, self.nodes[store_id] = self.nodes[store_id], self._founder(store_id, waits=waits)
        assert not before.on
        return before

    def _node(self, store_id: int, founding: Founding) -> Node:
        options, rng, at = self.options, self._rng, (store_id - 1) % self.options.stores
        boot_ms = rng.randrange(1, 1 << 31)
        clock = NodeClock(
            self.loop,
            boot_ms=boot_ms,
            drift_ppm=options.drift_ppm[at],
            wall_offset_ms=rng.randint(-200, 200) - boot_ms,
        )
        config = node_config(options.config, store_id, options.workers[at])
        if store_id == options.patient:
            raft = replace(config.raft, election_ticks=2 * config.raft.election_ticks)
            config = replace(config, raft=raft)
        return Node(
            self.loop,
            self.net,
            self.trace,
            Random(rng.getrandbits(64)),
            config=config,
            founding=founding,
            clock=clock,
            turn_us=options.turn_us[at],
            sync_us=options.sync_us[at],
            call_us=options.call_us,
            sites=self.sites,
            data_format=options.data_format,
        )

    # ---- places ----------------------------------------------------------------------------------------------------

    def stores(self) -> list[int]:
        """The ids of all stores."""
        return [*range(1, self.options.stores + 1), *self.joined]

    def places(self) -> list[int]:
        """All stores and clients, as places of the network."""
        return self.stores() + [FIRST_CLIENT + at for at in range(self.options.clients)]

    def start(self) -> None:
        """Start all nodes, one after the other."""
        for store_id in self.stores():
            self.loop.after(self._rng.randrange(300 * MS), self.nodes[store_id].start)

    def join(self, record: JoinRecord) -> None:
        """Start a node for the first time, as a store that has joined."""
        store_id = int(record.store_id)
        own = next(info for info in record.stores if info.id == store_id)
        node = self._node(store_id, Founding(CLUSTER_ID, (own,), (), joined=record))
        node.after_turn = self.after_turn
        self.nodes[store_id] = node
        self.joined.append(store_id)
        node.start()

    def start_again(self, store_id: int) -> None:
        """Start a node that is down, unless it has refused to start before."""
        node = self.nodes[store_id]
        if not node.on and not node.refuses_to_start:
            node.start()

    def tell(self, store_id: int, frame: bytes) -> None:
        """Send a request without waiting for the response."""
        router = self.nodes[store_id].children.get(ROUTER)
        if isinstance(router, RouterProcess):
            router.deliver_client(b"\0tell", frame)

    # ---- faults ----------------------------------------------------------------------------------------------------

    def begin_faults(self) -> None:
        """Begin to apply all faults of the options, each at its rate."""
        self.breaking = True
        for name, rate in sorted(self.options.rates.items()):
            self._schedule(FAULTS[name], rate)

    def _schedule(self, fault: Fault, rate: float) -> None:
        self.loop.after(int(self._fault_rngs[fault.name].expovariate(rate) * US_PER_S), self._apply_fault, fault, rate)

    def _apply_fault(self, fault: Fault, rate: float) -> None:
        if not self.breaking:
            return
        self.trace.event(f"fault {fault.name}")
        self.faults[fault.name] += 1
        rng = self._fault_rngs[fault.name]
        undo = fault.begin(self, rng)
        if undo is not None:
            self._next_undo += 1
            self._undos[self._next_undo] = undo
            self._update_healthy_time()
            lasts_us = int(log_uniform(rng, fault.shortest_us, fault.longest_us))
            self.loop.after(lasts_us, self._undo_fault, self._next_undo, fault.name)
        self._schedule(fault, rate)

    def _undo_fault(self, number: int, name: str) -> None:
        undo = self._undos.pop(number, None)
        if undo is not None:
            self.trace.event(f"over {name}")
            undo()
            self._update_healthy_time()

    def heal(self) -> None:
        """End all faults."""
        self.breaking = False
        self.trace.event("heal")
        for number in sorted(self._undos):
            self._undos.pop(number)()
        self.net.heal_all()
        self.sites.clear()
        for store_id in self.stores():
            node = self.nodes[store_id]
            node.pace.stalled_until_us = 0
            for part in node.parts.values():
                part.disk.clear()
            for child in node.children.values():
                child.cont()
            self.start_again(store_id)
        self._update_healthy_time()

    def _update_healthy_time(self) -> None:
        """Update the total time without any fault."""
        now_us = self.loop.now_us
        if self._undos and self._calm_since_us is not None:
            self._healthy_us += now_us - self._calm_since_us
            self._calm_since_us = None
        elif not self._undos and self._calm_since_us is None:
            self._calm_since_us = now_us

    @property
    def healthy_us(self) -> int:
        """The total time without any fault."""
        since_us = self._calm_since_us
        return self._healthy_us + (self.loop.now_us - since_us if since_us is not None else 0)
