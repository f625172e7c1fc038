"""What a client knows about the cluster: the addresses of the stores, the regions, and their leaders.

With it a request usually goes directly to the leader. The entries are hints: an outdated one costs a round trip, and
each refusal corrects it.

- Group 0 (the control plane) has a route like a region. Its members are all stores of the newest list.
- A store that falls silent is suspected, and is asked last. If its labels name failure domains, such as a zone, all
  stores in the widest of these domains are suspected too. Otherwise a client would wait for a timeout in each region
  that these stores have led. A wrong suspicion costs each region one redirect.
- Addresses are never removed, because a list of stores may be older than what the cache knows.
- While the route table changes, an empty table takes its place. So a half-changed table is never visible to a signal
  handler, or to the child if another thread forks. The handler or the child sees the empty table and loads the routes
  again.
"""

import threading
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from nokv.client.base.forks import Forkable, restart_after_fork
from nokv.client.calls.call_context import RegionAttempts
from nokv.client.connections.connection import Endpoint
from nokv.client.connections.link import Session
from nokv.client.errors import UsageError
from nokv.proto.control import RegionRoute, RoutesReply, StoreInfo
from nokv.proto.errors import EpochNotMatch, NotLeader
from nokv.proto.ids import GROUP_ZERO, PeerId, StoreId
from nokv.proto.labels import NO_LABELS, Labels
from nokv.proto.region import Peer, PeerRole, Region, RegionEpoch
from nokv.region.route_table import NO_STORE, RouteTable
lazy from nokv.runtime.topology import TopologyError, parse

EPOCH_ZERO: Final = RegionEpoch(0, 0)


class RegionCache(Forkable):
    """The cache of a client. Any thread may use it.

    A lock protects the route table. All other fields are replaced as a whole and never modified.
    """

    def __init__(self, seeds: Iterable[Endpoint] = ()) -> None:
        # Constant
        self._seeds = tuple(seeds)

        # Learned
        self._stores: dict[StoreId, StoreInfo] = {}
        self.newest_stores: tuple[StoreInfo, ...] = ()
        """The last list of stores. `discovery` replaces it without the lock, and without changing any route."""
        self._labels: Mapping[StoreId, Labels] = {}
        self._suspected: frozenset[StoreId] = frozenset()
        self._control: RegionRoute | None = None
        self._table = RouteTable()

        # Derived
        self._endpoints: dict[StoreId, Endpoint] = {}
        self.endpoint: Callable[[StoreId], Endpoint | None] = self._endpoints.get
        """The address of a store, or None."""

        self.begin_anew()
        restart_after_fork(self)

    def begin_anew(self) -> None:
        """See Forkable. The routes stay."""
        self._lock = threading.RLock()

    # ---- lookups ----------------------------------------------------------------------------------------------------

    def lookup(self, key: bytes) -> RegionRoute | None:
        """The route of a key, or None.

        Each request looks up its key, so the first attempt takes no lock. A concurrent change can make it return no
        route or the route of other keys, and the lookup is then repeated with the lock. Any route that contains the key
        will do, because routes are only hints."""
        try:
            route = self._table.lookup(key)
        except IndexError:
            route = None
        return route if route is not None and route.region.start <= key else self._find(RouteTable.lookup, key)

    def lookup_below(self, key: bytes) -> RegionRoute | None:
        """The route of the keys directly below a bound (b"": the highest keys), or None."""
        return self._find(RouteTable.lookup_below, key)

    def _find(self, find: Callable[[RouteTable, bytes], RegionRoute | None], key: bytes) -> RegionRoute | None:
        with self._lock:
            while True:
                table = self._table
                changes = table.changes
                try:
                    route = find(table, key)
                except IndexError:
                    route = None
                if table.changes == changes:
                    return route
                # A signal handler has changed the table during the search, so search again.

    @property
    def knows_stores(self) -> bool:
        """Whether a node has listed the stores."""
        return bool(self._stores)

    def control(self, _key: bytes = b"") -> RegionRoute | None:
        """The route of group 0, or None while no store is known. The unused key matches the signature of `lookup`."""
        return self._control

    def current(self, route: RegionRoute) -> RegionRoute | None:
        """The latest route of the same region, or None if it was removed."""
        with self._lock:
            return self._control if route.region.id == GROUP_ZERO else self._table.get(route.region.id)

    def endpoints(self) -> tuple[Endpoint, ...]:
        """The nodes that can be asked for routes. Stores that have joined since the routes were loaded come first. The
        known stores follow in the order of `stores`, and then any other addresses of seeds and stores."""
        newest = {one.id: Endpoint(one.client_addr, one.server_key) for one in self.newest_stores if one.client_addr}
        joined = [endpoint for store_id, endpoint in newest.items() if store_id not in self._stores]
        found: dict[str, Endpoint] = {}
        for endpoint in (*joined, *self._endpoints.values(), *self._seeds, *newest.values()):
            found.setdefault(endpoint.address, endpoint)  # a new store may have the address of one that has left
        return tuple(found.values())

    def is_wrong_node(self, address: str, store_id: int) -> bool:
        """Whether a store has answered at the address of another store. Any store may answer at the address of a seed,
        which may be a load balancer."""
        owners = [store.id for store in self.newest_stores if store.client_addr == address]
        return bool(owners) and store_id not in owners

    def stores(self) -> tuple[StoreInfo, ...]:
        """All known stores: first those of the newest list, by id, then the others."""
        return tuple(self._stores.values())

    def routes(self) -> tuple[RegionRoute, ...]:
        """All known regions in key order."""
        with self._lock:
            return tuple(self._table)

    def pick(self, route: RegionRoute, tried: RegionAttempts) -> StoreId:
        """The store to ask next: the leader, then each voter, the suspected ones last. NO_STORE if all of them have
        failed in this call."""
        leader = route.leader_store
        if leader and leader not in tried.skipped:
            return leader
        voters = [peer.store_id for peer in route.region.peers if peer.role is PeerRole.VOTER]
        left = [store_id for store_id in voters if store_id not in tried.skipped]
        return min(left, key=self._suspected.__contains__, default=NO_STORE)

    def follower(self, route: RegionRoute, number: int) -> StoreId:
        """A store with a replica that does not lead, chosen by `number`. The leader if there is no such store."""
        leader = route.leader_store
        others = [peer.store_id for peer in route.region.peers if peer.store_id != leader]
        return others[number % len(others)] if others else leader

    def in_zone(self, route: RegionRoute, zone: str) -> list[Peer]:
        """The replicas of a region in a zone."""
        return [peer for peer in route.region.peers if self._labels.get(peer.store_id, NO_LABELS).zone == zone]

    # ---- updates ----------------------------------------------------------------------------------------------------

    @contextmanager
    def _changing(self) -> Iterator[RouteTable]:
        """The route table for a change. It is empty afterwards if an exception interrupts the change."""
        with self._lock:
            table = self._table
            try:
                self._table = RouteTable()
                yield table
            except BaseException:
                table.clear()
                raise
            finally:
                self._table = table

    def learn_stores(self, stores: Iterable[StoreInfo]) -> None:
        """Take a list of all stores. Other stores stay known, but do not count as members of group 0 any more."""
        listed = {store.id: store for store in sorted(stores, key=lambda store: store.id)}
        with self._lock:
            self.newest_stores = tuple(listed.values()) or self.newest_stores
            self._stores = listed | {store.id: store for store in self._stores.values() if store.id not in listed}
            self._endpoints = {
                store.id: Endpoint(store.client_addr, store.server_key)
                for store in self._stores.values()
                if store.client_addr
            }
            self.endpoint = self._endpoints.get
            peers = tuple(Peer(PeerId(store_id), store_id) for store_id in self._endpoints if store_id in listed)
            leader = self._control.leader_store if self._control is not None else NO_STORE
            if peers:
                self._control = RegionRoute(Region(GROUP_ZERO, b"", b"", EPOCH_ZERO, peers), leader)

    def learn_labels(self, labels: Mapping[StoreId, Labels]) -> None:
        """Take the labels of all stores. An empty list changes nothing."""
        self._labels = labels or self._labels

    def learn_routes(self, reply: RoutesReply) -> None:
        """Take the stores and regions that a node has listed."""
        self.learn_stores(reply.stores)
        self.learn_labels(reply.labels)
        listed = {store.id for store in reply.stores}
        with self._changing() as table:
            # Forget routes whose stores are all gone. A cluster that was founded again has lower region versions, so
            # its routes would not replace the old routes, and no old store may be left to refuse them.
            if listed:
                for route in tuple(table):
                    if listed.isdisjoint(peer.store_id for peer in route.region.peers):
                        table.forget(route.region.id)
            table.learn(reply.regions)
            table.fill_gaps(reply.regions)

    def learn_changed(self, regions: Sequence[Region]) -> None:
        """Take regions from the leader that has just changed them."""
        with self._changing() as table:
            known = (table.get(region.id) for region in regions)
            leader = next((route.leader_store for route in known if route is not None), NO_STORE)
            table.learn_regions(regions, leader)

    def leader_answered(self, route: RegionRoute, store_id: StoreId) -> None:
        """Record that the store has answered as the leader."""
        with self._changing() as table:
            self._suspected -= {store_id}
            if route.region.id == GROUP_ZERO:
                self._set_control_leader(store_id)
            else:
                table.set_leader(route.region.id, store_id)

    def leader_unreachable(self, route: RegionRoute, store_id: StoreId) -> None:
        """Record that the leader did not answer, or is shutting down."""
        with self._changing() as table:
            if route.region.id != GROUP_ZERO:
                table.forget_leader(route.region.id, store_id)
            elif self._control is not None:
                # Ask this store last. Otherwise each new call could spend its time on stores that have left.
                region = self._control.region
                leader = self._control.leader_store
                peers = tuple(sorted(region.peers, key=lambda peer: peer.store_id == store_id))
                self._control = RegionRoute(replace(region, peers=peers), NO_STORE if leader == store_id else leader)

    def timed_out(self, route: RegionRoute, store_id: StoreId) -> None:
        """Record that a store has not answered in time. Call this before `leader_unreachable`."""
        widest = list(self._labels.get(store_id, NO_LABELS).given().items())[:1]
        domain = {store_id, *(id_ for id_, other in self._labels.items() if other.given().items() & widest)}
        with self._lock:
            self._suspected |= domain
            known = self.current(route)
            if known is None or known.leader_store != store_id:
                # The cache no longer names this store as the leader, so skip the loop over all routes below. If many
                # requests time out together, only the first one runs that loop.
                return
            if self._control is not None and self._control.leader_store in domain:
                self._set_control_leader(NO_STORE)
            with self._changing() as table:
                for led in table:
                    if led.leader_store in domain:
                        table.forget_leader(led.region.id, led.leader_store)

    def not_leader(self, route: RegionRoute, asked: StoreId, detail: NotLeader) -> None:
        """The store does not lead the region. `detail` may name the leader."""
        with self._changing() as table:
            if route.region.id != GROUP_ZERO:
                table.apply_not_leader(detail, asked_store=asked, asked_epoch=route.region.epoch)
            elif self._control is not None and self._control.leader_store in (NO_STORE, asked):
                self._set_control_leader(detail.leader_store if detail.leader_store in self._endpoints else NO_STORE)

    def epoch_not_match(self, detail: EpochNotMatch, asked: RegionRoute) -> bool:
        """Update the routes, because the region has another epoch. `detail` lists the regions that now cover its
        range. Returns whether the routes changed."""
        with self._changing() as table:
            return table.apply_epoch_not_match(detail, leader_store=asked.leader_store)

    def forget(self, route: RegionRoute) -> None:
        """Remove a region that none of its stores has. The next lookup there loads the routes."""
        with self._changing() as table:
            table.forget(route.region.id)

    def _set_control_leader(self, store_id: StoreId) -> None:
        if self._control is not None:
            self._control = RegionRoute(self._control.region, store_id)


def learn_topology(path: str, cache: RegionCache, session: Session) -> None:
    """Load stores, regions and first leaders from a topology file, so that the client need not ask a node for them.

    Raises:
        UsageError: the file cannot be read or is invalid, or it belongs to another cluster than `session`.
    """
    try:
        topology = parse(Path(path).read_bytes())
    except OSError as error:
        raise UsageError(f"topology file {path}: {error.strerror}") from error
    except TopologyError as error:
        raise UsageError(f"topology file {path}: {error}") from error
    if session.cluster_id not in (0, topology.cluster_id):
        raise UsageError(f"topology file {path} is of cluster {topology.cluster_id}, not {session.cluster_id}")
    session.cluster_id = topology.cluster_id
    routes = tuple(RegionRoute(region, topology.leaders.get(region.id, NO_STORE)) for region in topology.regions)
    cache.learn_routes(RoutesReply(topology.cluster_id, topology.stores, routes, labels=dict(topology.labels)))


def is_listed(region: Region, routes: Sequence[RegionRoute]) -> bool:
    """Whether the route for the region's first key has at least the region's version."""
    at = bisect_right(routes, region.start, key=lambda route: route.region.start) - 1
    listed = routes[at].region if at >= 0 else None
    return listed is not None and listed.covers(region.start) and listed.epoch.version >= region.epoch.version


def route_among(routes: Iterable[RegionRoute], region_id: int) -> RegionRoute:
    """The route of a region. Raises UsageError if there is none."""
    for route in routes:
        if route.region.id == region_id:
            return route
    raise UsageError(f"there is no region {region_id}")
