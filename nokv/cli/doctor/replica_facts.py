"""Compares the replicas of each region, while the region is idle or written.

Without this comparison, differences between replicas go unnoticed until the leader changes.

- If nobody writes a region, all data of its replicas are compared at the same applied index.
- Otherwise, the comparison covers the versions that are visible at one timestamp. A read by the leader at that
  timestamp makes these versions final: later commits get higher timestamps, and the comparison waits for locks below
  it. A replica is compared as soon as it has applied the entries that the leader had applied at that read.
- If a region has changed since it was listed, the regions that have its keys now are compared instead.
"""

import time
from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256
from typing import Final

import msgspec

from nokv.cli.doctor.facts import ReplicaFacts
from nokv.node.admin import Address, AdminClient, AdminError, AdminRequest, hash_request
from nokv.proto.control import RegionRoute, ReplicaHashReply, TsoReply, TsoRequest
from nokv.proto.errors import EpochNotMatch, NotLeader
from nokv.proto.frame import Kind
from nokv.proto.ids import StoreId, Ts
from nokv.proto.kv import GetReply, GetRequest
from nokv.proto.region import Region

HASH_TIMEOUT_MS: Final = 3_000
IDLE_TIMEOUT_S: Final = 1.0
"""Time in which the replicas of an idle region must reach the same applied index."""
SETTLE_S: Final = 15.0
"""Time in which a replica must apply what its leader had applied, and in which locks must be resolved."""
POLL_S: Final = 0.1
CHANGES_MAX: Final = 3
"""How often the comparison starts again because a region has changed. The limit lets the comparison end even if regions
change all the time."""
DIGEST_SUM_LIMIT: Final = 1 << 256


class _RegionChangedError(Exception):
    """The region was merged, split or moved since it was listed. `routes`: the regions that have its keys now."""

    def __init__(self, routes: Sequence[RegionRoute]) -> None:
        super().__init__()
        self.routes = routes


class _Nodes:
    """Sends the requests of a comparison. `addresses` contains only the stores that still answer."""

    def __init__(self, admin: AdminClient, addresses: Mapping[StoreId, Address]) -> None:
        self.admin: Final = admin
        self.addresses: Final = dict(addresses)

    def request[Reply: msgspec.Struct](self, region: Region, request: AdminRequest, reply_type: type[Reply]) -> Reply:
        """Send a request for a region once. Raises AdminError and _RegionChangedError."""
        try:
            return self.admin.request(request, reply_type, timeout_ms=HASH_TIMEOUT_MS)
        except AdminError as error:
            # EpochNotMatch may mean that the region has changed, or only that this replica is behind. The region
            # directory tells which.
            if isinstance(error.detail, EpochNotMatch):
                listed = self.admin.routes(request.address, timeout_ms=HASH_TIMEOUT_MS).regions
                routes = [route for route in listed if _overlap(route.region, region)]
                if any(_is_newer(route.region, region) for route in routes):
                    raise _RegionChangedError(routes) from error
            raise

    def pause(self, store_id: StoreId, error: AdminError, deadline: float) -> None:
        """Wait before a failed request is repeated. A store that is silent until the deadline is not asked again.

        Raises:
            AdminError: `error`, if it is final or the deadline has passed.
        """
        if error.is_final or time.monotonic() >= deadline:
            if error.detail is None:
                del self.addresses[store_id]
            raise error
        time.sleep(POLL_S)


def _overlap(one: Region, other: Region) -> bool:
    return one.covers(other.start) or other.covers(one.start)


def _is_newer(one: Region, other: Region) -> bool:
    """Whether `one` is a later description of the keys than `other`. REQUIRES: the regions overlap."""
    return one.epoch.version > other.epoch.version or (one.id == other.id and one.epoch.conf_ver > other.epoch.conf_ver)


def compare_replicas(
    admin: AdminClient, addresses: Mapping[StoreId, Address], routes: Sequence[RegionRoute]
) -> Iterable[ReplicaFacts]:
    """A hash of each replica. `addresses` must contain only the stores that answer."""
    nodes = _Nodes(admin, addresses)
    compared = set[tuple[int, int]]()
    stack = [(route, 0) for route in reversed(routes)]
    while stack:
        route, changes = stack.pop()
        region = route.region
        if (region.id, region.epoch.version) in compared:
            continue
        try:
            found = _compare(nodes, route)
        except _RegionChangedError as changed:
            if changes < CHANGES_MAX:
                stack += [(successor, changes + 1) for successor in reversed(changed.routes)]
                continue
            found = [ReplicaFacts(region.id, route.leader_store, error="the region changes all the time; try again")]
        compared.add((region.id, region.epoch.version))
        yield from (msgspec.structs.replace(facts, version=region.epoch.version) for facts in found)


def _compare(nodes: _Nodes, route: RegionRoute) -> list[ReplicaFacts]:
    lost = [peer.store_id for peer in route.region.peers if peer.store_id not in nodes.addresses]
    if lost:
        return [ReplicaFacts(route.region.id, store_id, error="its store does not answer") for store_id in lost]
    return _at_one_index(nodes, route.region) or _at_one_timestamp(nodes, route)


def oracle_ts(admin: AdminClient, addresses: Iterable[Address], *, timeout_ms: int) -> Ts:
    """A timestamp from the node that leads group 0.

    Raises:
        AdminError: no node returns one.
    """
    refusal = AdminError("there is no node to ask")
    for address in addresses:
        try:
            request = AdminRequest(address, Kind.TSO, msgspec.msgpack.encode(TsoRequest(1)))
            return admin.request(request, TsoReply, timeout_ms=timeout_ms).first
        except AdminError as error:
            refusal = error
    raise refusal


# ---- at one applied index -------------------------------------------------------------------------------------------


def _at_one_index(nodes: _Nodes, region: Region) -> list[ReplicaFacts]:
    """Hash all replicas at the same applied index. Returns an empty list if they do not reach the same index in
    time."""
    deadline = time.monotonic() + IDLE_TIMEOUT_S
    while True:
        try:
            found = [_hash_all(nodes, peer.store_id, region) for peer in region.peers]
        except AdminError as error:
            if error.is_final:
                return []
        else:
            if len({facts.applied for facts in found}) == 1 and not any(facts.error for facts in found):
                return found
        if time.monotonic() >= deadline:
            return []
        time.sleep(POLL_S)


def _hash_all(nodes: _Nodes, store_id: StoreId, region: Region) -> ReplicaFacts:
    whole = sha256()
    cursor = b""
    applied = -1
    while True:
        page = nodes.request(region, hash_request(nodes.addresses[store_id], region.id, cursor), ReplicaHashReply)
        if applied not in (-1, page.applied):
            return ReplicaFacts(region.id, store_id, error="the region changed while the replica was read")
        applied = page.applied
        cursor = page.cursor
        whole.update(page.digest)
        if not cursor:
            return ReplicaFacts(region.id, store_id, applied, whole.digest())


# ---- at one timestamp -----------------------------------------------------------------------------------------------


def _at_one_timestamp(nodes: _Nodes, route: RegionRoute) -> list[ReplicaFacts]:
    """The hash of what a read at a new timestamp returns, for each replica, the leader first."""
    region = route.region
    leader = route.leader_store if route.leader_store in nodes.addresses else region.peers[0].store_id
    try:
        ts = _new_timestamp(nodes)
        leader = _make_final(nodes, leader, region, ts)
    except AdminError as error:
        return [ReplicaFacts(region.id, leader, error=error.reason)]
    stores = sorted((peer.store_id for peer in region.peers), key=lambda store_id: store_id != leader)
    found: list[ReplicaFacts] = []
    floor = 0
    for store_id in stores:
        facts = _hash_visible(nodes, store_id, region, ts, floor)
        floor = floor or facts.applied
        found.append(facts)
    return found


def _new_timestamp(nodes: _Nodes) -> Ts:
    """A timestamp of the oracle, which pauses while group 0 changes its leader.

    Raises:
        AdminError: no node has returned one in time.
    """
    deadline = time.monotonic() + SETTLE_S
    while True:
        try:
            return oracle_ts(nodes.admin, nodes.addresses.values(), timeout_ms=HASH_TIMEOUT_MS)
        except AdminError as error:
            if error.is_final or time.monotonic() >= deadline:
                raise
        time.sleep(POLL_S)


def _make_final(nodes: _Nodes, leader: StoreId, region: Region, ts: Ts) -> StoreId:
    """Read at `ts` on the leader, and return the leader's store id. From then on, only locks that already exist can
    still commit at or below `ts`. `leader` may be outdated: comparing the earlier regions can take minutes.

    Raises:
        AdminError: the leader did not answer in time.
    """
    body = msgspec.msgpack.encode(GetRequest(region.epoch, region.start or b"\0", ts))
    deadline = time.monotonic() + SETTLE_S
    while True:
        try:
            nodes.request(region, AdminRequest(nodes.addresses[leader], Kind.KV_GET, body, region.id), GetReply)
        except AdminError as error:
            nodes.pause(leader, error, deadline)
            if isinstance(error.detail, NotLeader) and error.detail.leader_store in nodes.addresses:
                leader = error.detail.leader_store
        else:
            return leader


def _hash_visible(nodes: _Nodes, store_id: StoreId, region: Region, ts: Ts, floor: int) -> ReplicaFacts:
    cursor = b""
    applied = 0
    total = 0
    deadline = time.monotonic() + SETTLE_S
    while True:
        request = hash_request(nodes.addresses[store_id], region.id, cursor, ts=ts, version=region.epoch.version)
        try:
            page = _page_when_ready(nodes, store_id, region, request)
        except AdminError as error:
            return ReplicaFacts(region.id, store_id, error=error.reason)
        if page.applied < floor:
            if time.monotonic() >= deadline:
                return ReplicaFacts(region.id, store_id, error=f"applied {page.applied}, the leader {floor}")
            time.sleep(POLL_S)
            continue
        applied = applied or page.applied
        total += int.from_bytes(page.digest)
        cursor = page.cursor
        if not cursor:
            return ReplicaFacts(region.id, store_id, floor or applied, (total % DIGEST_SUM_LIMIT).to_bytes(32))


def _page_when_ready(nodes: _Nodes, store_id: StoreId, region: Region, request: AdminRequest) -> ReplicaHashReply:
    """Repeat the request while the region is busy or a key is locked.

    Raises:
        AdminError: the last error.
    """
    deadline = time.monotonic() + SETTLE_S
    while True:
        try:
            return nodes.request(region, request, ReplicaHashReply)
        except AdminError as error:
            nodes.pause(store_id, error, deadline)
