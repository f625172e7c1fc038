"""A real cluster on this machine for tests, demos and benchmarks: real processes, sockets and disk.

    with LocalCluster(nodes=3, workers=2) as cluster:
        with nokv.Client(cluster.url) as db:
            db.put(b"hello", b"world")
        cluster.nodes[1].kill()

- The ports are reserved for the lifetime of the cluster.
- Sockets are in a private directory with a short path.
- No process is left after `stop`.
- After an exception in the block, data and logs are kept, and a note on the exception names their directory.
"""

import shutil
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from random import SystemRandom
from types import TracebackType
from typing import Final
from urllib.parse import quote

from nokv.client.limits import Duration, checked_seconds
from nokv.testing.node_imports import node_imports

with node_imports():
    from nokv.config import HTTP_AUTO_STEP
    from nokv.node.admin import Address, AdminClient, AdminError
    from nokv.proto.control import RegionRoute, StatusReply, StoreInfo
    from nokv.proto.formats import is_being_raised
    from nokv.proto.ids import ClusterId, StoreId
    from nokv.proto.labels import Labels
    from nokv.proto.stats import SERVING, NodeStatus
    from nokv.runtime.topology import Topology, encode, parse, presplit
    from nokv.system.tcp import opener_of
    from nokv.testing.keys import add_node, make_keys
    from nokv.testing.local_node import POLL_S, LocalNode
    from nokv.testing.node_clock import NodeClock
    from nokv.testing.ports import PortLease
    from nokv.testing.slow_network import SlowNetwork

READY_TIMEOUT_S: Final = 60.0
REGIONS_PER_WORKER: Final = 2
FIXED_LAYOUT: Final = {
    f"schedule.{name}": False
    for name in ("split_by_size", "split_by_load", "merge_small", "balance_replicas", "balance_workers")
}
"""Settings with which regions keep their boundaries, nodes and workers."""
LOOK_TIMEOUT_MS: Final = 500
ROUTES_TIMEOUT_S: Final = 10.0
"""How long `routes` waits for any node to answer. After its manifest process has died, a node answers again within one
or two seconds."""


class ClusterError(AssertionError):
    """The cluster did not reach the expected state. The message contains the last lines of all logs."""


class LocalCluster:
    """A cluster of `nodes` nodes with `workers` workers each. Use it as a context manager, or call `start`,
    `wait_ready` and `stop`.

    Data and logs are in `data_root`, and the topology file is `topology_path`. With `curve`, `keys` has the key files.
    """

    def __init__(
        self,
        nodes: int = 3,
        workers: int = 1,
        *,
        regions: int | None = None,
        ports: Sequence[tuple[int, int]] | None = None,
        http: bool = False,
        data_dir: Path | None = None,
        settings: Mapping[str, object] | None = None,
        curve: bool = False,
        keep: bool = False,
        relayed: bool = False,
        clocks: bool = False,
        fixed_layout: bool = True,
        zones: Sequence[str] = (),
        ipv6: bool = False,
    ) -> None:
        """Reserve ports and write the topology file. Nothing is started yet.

        Args:
            regions: number of initial regions; by default enough for every worker, or one without `fixed_layout`.
            ports: a (client, peer) pair for each node instead of reserved ports.
            http: serve status pages at each node's `http_addr`.
            data_dir: directory for data and logs, which is kept, instead of a temporary one.
            settings: settings of every node by dotted name, for example {"raft.tick_ms": 20}.
            curve: encrypt client and peer connections, with one key for all clients.
            keep: do not delete temporary data.
            relayed: all connections to these nodes pass through relays in this process, so that `network` can delay
                them.
            clocks: the wall clocks of these nodes can be set wrong with `clocks`.
            fixed_layout: regions are not split, merged or moved unless `settings` switch that on. If False, the nodes
                have the default settings.
            zones: the zone of each node, for the topology file.
            ipv6: the nodes listen on `[::1]` instead of 127.0.0.1. This cannot be combined with `relayed`.
        """
        assert nodes > 0
        assert workers > 0
        assert len(zones) in (0, nodes)
        assert not (ipv6 and relayed)

        self._host = "[::1]" if ipv6 else "127.0.0.1"
        self.workers = workers
        self._keep = keep
        self.run_root = Path(tempfile.mkdtemp(prefix="nokv-", dir="/tmp"))
        self.data_root = data_dir.absolute() if data_dir is not None else self.run_root

        self._lease: PortLease | None = None
        if ports is None:
            self._lease = PortLease((3 if http else 2) * nodes)
            leased = self._lease.ports
            ports = list(zip(leased[: 2 * nodes : 2], leased[1 : 2 * nodes : 2], strict=True))
            http_ports = list(reversed(leased[2 * nodes :]))
        else:
            http_ports = [client + HTTP_AUTO_STEP for client, _peer in ports] if http else []
        assert len(ports) == nodes
        self._https = [f"{self._host}:{port}" for port in http_ports] if http else ["off"] * nodes

        self.data_root.mkdir(parents=True, exist_ok=True)
        self.keys = make_keys(self.data_root, nodes) if curve else None
        self.topology_path = self.data_root / "topology.json"
        usual_regions = REGIONS_PER_WORKER * workers * min(nodes, 2) if fixed_layout else 1
        self.topology = self._topology(ports, regions or usual_regions, zones)

        self._settings = {**(FIXED_LAYOUT if fixed_layout else {}), **(settings or {})}
        if nodes == 1:  # no earlier cluster can know this node, so it need not wait for one (nokv.router.probation)
            self._settings.setdefault("router.reconnect_ms_max", 100)
        self._joined_leases: list[PortLease] = []
        self._relay_lease: PortLease | None = None
        self._store_of: dict[int, int] = {}  # by process id
        self.nodes = [self._node(store, self._settings) for store in self.topology.stores]
        # `admin` and `asker` are two public names for the same object.
        self.admin = self.asker = AdminClient(self.keys.client if self.keys is not None else None)
        self.network = self._relays() if relayed else None
        self.clocks = self._node_clocks() if clocks else {}

    def _topology(self, ports: Sequence[tuple[int, int]], regions: int, zones: Sequence[str]) -> Topology:
        """The topology in the data directory, or a new one with a random cluster id."""
        if self.topology_path.exists():
            return parse(self.topology_path.read_bytes())
        public = self.keys.public if self.keys is not None else [""] * len(ports)
        stores = tuple(
            StoreInfo(
                StoreId(at),
                f"{self._host}:{client}",
                f"{self._host}:{peer}",
                self._https[at - 1].replace("off", ""),
                public[at - 1],
            )
            for at, (client, peer) in enumerate(ports, start=1)
        )
        labels = {StoreId(at): Labels(zone) for at, zone in enumerate(zones, start=1)}
        made = presplit(ClusterId(SystemRandom().randrange(1, 1 << 53)), stores, regions=regions, labels=labels)
        self.topology_path.write_bytes(encode(made))
        return made

    def _node(self, store: StoreInfo, settings: Mapping[str, object]) -> LocalNode:
        name = f"node-{store.id}"
        arguments = ["--topology", str(self.topology_path), "--store-id", str(store.id)]
        arguments += ["--data-dir", str(self.data_root / name), "--run-dir", str(self.run_root / f"n{store.id}")]
        arguments += ["--workers", str(self.workers), "--pin", "none", "--log-format", "text"]
        if self.keys is not None:
            arguments += ["--curve-dir", str(self.keys.node_dirs[store.id - 1])]
        http = self._https[store.id - 1]
        for path, value in {"listen.http": http, **settings}.items():
            text = str(value).lower() if isinstance(value, bool) else str(value)
            arguments += ["--set", f"{path}={text}"]
        address = Address(store.client_addr, store.server_key)
        return LocalNode(store.id, address, arguments, self.data_root / f"{name}.log", http_addr=http)

    def _relays(self) -> SlowNetwork:
        """Start relays at the topology's addresses. The nodes advertise these addresses but listen on other ports."""
        self._relay_lease = PortLease(2 * len(self.nodes))
        network = SlowNetwork(self._node_at)
        free = iter(self._relay_lease.ports)
        for node, store in zip(self.nodes, self.topology.stores, strict=True):
            for plane, advertised in (("", store.client_addr), ("peer-", store.peer_addr)):
                own_port = next(free)
                port = int(advertised.rpartition(":")[2])
                network.relay(port, node.store_id, own_port, for_nodes=bool(plane))
                node.add_arguments(f"--{plane}listen", f"127.0.0.1:{own_port}", f"--{plane}advertise", advertised)
                if not plane:
                    node.address = Address(f"127.0.0.1:{own_port}", store.server_key)
        return network

    def _node_at(self, source_port: int, target_port: int) -> int:
        """The store id of the node that has opened the connection between these ports, or 0 if no node has opened
        it."""
        pid = opener_of(source_port, target_port, self._store_of)
        if not pid:  # a process may have started since, so list the processes again
            self._store_of = {process.pid: node.store_id for node in self.nodes for process in node.processes()}
            pid = opener_of(source_port, target_port, self._store_of)
        return self._store_of.get(pid, 0)

    def _node_clocks(self) -> dict[int, NodeClock]:
        clocks = {node.store_id: NodeClock(self.run_root / f"clock-{node.store_id}") for node in self.nodes}
        for node in self.nodes:
            node.environ |= clocks[node.store_id].environ
        return clocks

    def join(self, *, settings: Mapping[str, object] | None = None, timeout_s: Duration = READY_TIMEOUT_S) -> LocalNode:
        """Start another node, which joins this cluster and gets its store id from it, and wait until it serves.

        With `curve` the new node gets its own key, and the other nodes accept that key on client and peer connections.

        Raises:
            ClusterError: the node ended, or does not serve in time.
        """
        lease = PortLease(2)
        self._joined_leases.append(lease)
        client, peer = (f"{self._host}:{port}" for port in lease.ports)
        name = f"node-joined-{len(self._joined_leases)}"
        seeds = ",".join(node.client_addr for node in self.nodes)
        server_key = ""
        arguments = ["--listen", client]
        if self.keys is not None:
            directory, server_key = add_node(self.data_root, name, self.keys)
            seeds = f"nokv+curve://{self.nodes[0].client_addr}?server_key={quote(self.keys.public[0], safe='')}"
            arguments += ["--curve-dir", str(directory)]
        arguments += ["--join", seeds, "--peer-listen", peer, "--data-dir", str(self.data_root / name)]
        arguments += ["--run-dir", str(self.run_root / f"j{len(self._joined_leases)}")]
        arguments += ["--workers", str(self.workers), "--pin", "none", "--log-format", "text"]
        for path, value in {"listen.http": "off", **self._settings, **(settings or {})}.items():
            arguments += ["--set", f"{path}={str(value).lower() if isinstance(value, bool) else value}"]
        node = LocalNode(0, Address(client, server_key), arguments, self.data_root / f"{name}.log")
        self.nodes.append(node)
        node.start()
        timeout_s = checked_seconds("timeout_s", timeout_s)
        deadline = time.monotonic() + timeout_s
        while isinstance(status := self._status_if_serving(node), str):
            if time.monotonic() >= deadline or node.has_ended():
                raise ClusterError(f"{name} has not joined: {status}\n{node.log_tail()}")
            time.sleep(POLL_S)
        node.store_id = status.store_id
        return node

    def _status_if_serving(self, node: LocalNode) -> NodeStatus | str:
        """The status of a node, or why the node does not serve yet."""
        try:
            status = self.status(node).node
        except AdminError as error:
            return error.reason
        if len(status.workers) < self.workers or any(worker.state not in SERVING for worker in status.workers):
            return f"workers are {', '.join(worker.state for worker in status.workers)}"
        if not all(status.router_pids):
            return "not all routers are up"
        return status if status.control_leader else "no leader of group 0"

    @property
    def url(self) -> str:
        """The URL for clients, with all nodes. With CURVE it has only the first node, from which the client learns the
        public keys of the other nodes."""
        addresses = [store.client_addr for store in self.topology.stores]
        if self.keys is None:
            return "nokv://" + ",".join([*addresses, *(node.client_addr for node in self.nodes[len(addresses) :])])
        server_key = quote(self.keys.public[0], safe="")
        return f"nokv+curve://{addresses[0]}?server_key={server_key}&key={self.keys.client_file}"

    # ---- life ----

    def __enter__(self) -> LocalCluster:
        try:
            self.start()
            self.wait_ready()
        except BaseException as error:
            self._keep = True
            error.add_note(f"data and logs are kept in {self.data_root}")
            self.stop()
            raise
        return self

    def __exit__(
        self, _kind: type[BaseException] | None, error: BaseException | None, _traceback: TracebackType | None
    ) -> None:
        if error is not None:
            self._keep = True
            error.add_note(f"data and logs are kept in {self.data_root}")
            error.add_note(self.log_tails())
        self.stop()

    def start(self) -> None:
        """Start every node that is not running."""
        for node in self.nodes:
            if not node.is_running():
                node.start()

    def set_workers(self, workers: int) -> None:
        """Change the number of workers for nodes that are started from now on."""
        assert workers > 0
        self.workers = workers
        for node in self.nodes:
            node.workers = workers

    def stop(self) -> None:
        """Stop every node, release the ports and delete temporary data."""
        for node in self.nodes:
            node.kill()
        self.admin.close()
        if self.network is not None:
            self.network.close()
        for lease in (*self._joined_leases, self._lease, self._relay_lease):
            if lease is not None:
                lease.close()
        if not self._keep or self.data_root != self.run_root:
            shutil.rmtree(self.run_root, ignore_errors=True)

    def keep_data(self) -> None:
        """Keep data and logs in any case."""
        self._keep = True

    def drain(self) -> list[int]:
        """Stop all nodes at the same time with SIGTERM. Returns their exit codes."""
        for node in self.nodes:
            node.ask_to_stop()
        return [node.stop() for node in self.nodes]

    # ---- looking ----

    def wait_ready(self, timeout_s: Duration = READY_TIMEOUT_S) -> None:
        """Wait until all workers of every running node serve, and the leader of every region runs.

        Raises:
            ClusterError: a node ended, or the cluster is not ready in time.
        """
        timeout_s = checked_seconds("timeout_s", timeout_s)
        deadline = time.monotonic() + timeout_s
        while (lacks := self._lacks()) is not None:
            if time.monotonic() >= deadline:
                raise ClusterError(f"not ready after {timeout_s:g} s: {lacks}\n{self.log_tails()}")
            time.sleep(POLL_S)

    def status(self, node: LocalNode) -> StatusReply:
        """The status that a node reports. Raises AdminError."""
        return self.admin.status(node.address, regions=True, timeout_ms=LOOK_TIMEOUT_MS)

    def routes(self) -> tuple[RegionRoute, ...]:
        """All regions with their leaders, from the first node that answers.

        Raises:
            ClusterError: no node runs, or none has answered in time.
        """
        deadline = time.monotonic() + ROUTES_TIMEOUT_S
        while running := [node for node in self.nodes if node.is_running()]:
            for node in running:
                try:
                    return self.admin.routes(node.address, timeout_ms=LOOK_TIMEOUT_MS).regions
                except AdminError:
                    continue
            if time.monotonic() >= deadline:
                break
            time.sleep(POLL_S)
        raise ClusterError(f"no node answers\n{self.log_tails()}")

    def leader_count(self) -> dict[int, int]:
        """The number of regions that each running node reports to lead."""
        counts = {}
        for node in self.nodes:
            if node.is_running():
                try:
                    counts[node.store_id] = self.status(node).node.leaders
                except AdminError:
                    counts[node.store_id] = 0
        return counts

    def node(self, store_id: int) -> LocalNode:
        """The node with this store id."""
        return next(node for node in self.nodes if node.store_id == store_id)

    def log_tails(self) -> str:
        """The last lines of all logs."""
        return "\n".join(f"---- node {node.store_id}: {node.log_path}\n{node.log_tail()}" for node in self.nodes)

    def complaints(self) -> list[str]:
        """Log lines that show a bug, whatever faults were injected: tracebacks and failed assertions."""
        words = ("Traceback", "AssertionError", "Fatal Python error")
        found: list[str] = []
        for node in self.nodes:
            lines = node.log_path.read_text(errors="replace").splitlines() if node.log_path.exists() else []
            found += [f"node {node.store_id}: {text}" for text in lines if any(word in text for word in words)]
        return found

    def _lacks(self) -> str | None:
        """Why the cluster is not ready; None if it is."""
        led = 0
        formats = []
        for node in self.nodes:
            if not node.is_running():
                if node.has_ended():
                    raise ClusterError(f"node {node.store_id} exited with code {node.exit_code(0)}\n{self.log_tails()}")
                continue
            status = self._status_if_serving(node)
            if isinstance(status, str):
                return f"node {node.store_id}: {status}"
            led += status.leaders
            formats.append(status.formats)
        if len(formats) == len(self.nodes) and is_being_raised(formats):
            return "the data format is not recorded yet"
        regions = len(self.topology.regions)  # at least the initial number: splits may have added some
        return None if led >= regions else f"{led} of {regions} regions have a leader"
