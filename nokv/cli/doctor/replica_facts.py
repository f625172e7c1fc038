"""Compares the replicas of each region, while the region is idle or written.

Without this comparison, differences between replicas go unnoticed until the leader changes.

- If nobody writes a region, all data of its replicas are compared at the same applied index.
- Otherwise, the versions that a read at a timestamp sees are compared. A read by the leader at that timestamp makes
  these versions final: later commits get higher timestamps, and the comparison waits for locks below it. A replica is
  compared as soon as it has applied the entries that the leader had applied at that read.
"""

import time
from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256
from typing import Final, TypeVar

import msgspec

from nokv.cli.doctor.facts import ReplicaFacts
from nokv.node.admin import Address, AdminClient, AdminError, AdminRequest, hash_request
from nokv.proto.control import RegionRoute, ReplicaHashReply, TsoReply, TsoRequest
from nokv.proto.errors import NotLeader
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
DIGEST_SUM_LIMIT: Final = 1 << 256

Reply = TypeVar("Reply", bound=msgspec.Struct)


def compare_replicas(
    admin: AdminClient, addresses: Mapping[StoreId, Address], routes: Sequence[RegionRoute]
) -> Iterable[ReplicaFacts]:
    """A hash of each replica. `addresses`: those of the stores that answer."""
    for route in routes:
        lost = [peer.store_id for peer in route.region.peers if peer.store_id not in addresses]
        if lost:
            why = "its store does not answer"
            yield from (ReplicaFacts(route.region.id, store_id, error=why) for store_id in lost)
            continue
        yield from _at_one_index(admin, addresses, route) or _at_one_timestamp(admin, addresses, route)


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


def _at_one_index(admin: AdminClient, addresses: Mapping[StoreId, Address], route: RegionRoute) -> list[ReplicaFacts]:
    """All replicas at the same applied index; an empty list if they do not reach one in time."""
    deadline = time.monotonic() + IDLE_TIMEOUT_S
    while True:
        found = [_hash_all(admin, addresses[peer.store_id], peer.store_id, route) for peer in route.region.peers]
        if len({facts.applied for facts in found}) == 1 and not any(facts.error for facts in found):
            return found
        if time.monotonic() >= deadline:
            return []
        time.sleep(POLL_S)


def _hash_all(admin: AdminClient, address: Address, store_id: StoreId, route: RegionRoute) -> ReplicaFacts:
    region_id = route.region.id
    whole, cursor, applied = sha256(), b"", -1
    while True:
        try:
            page = admin.request(hash_request(address, region_id, cursor), ReplicaHashReply, timeout_ms=HASH_TIMEOUT_MS)
        except AdminError as error:
            return ReplicaFacts(region_id, store_id, error=error.reason)
        if applied not in (-1, page.applied):
            return ReplicaFacts(region_id, store_id, error="the region changed while the replica was read")
        applied, cursor = page.applied, page.cursor
        whole.update(page.digest)
        if not cursor:
            return ReplicaFacts(region_id, store_id, applied, whole.digest())


# ---- at one timestamp -----------------------------------------------------------------------------------------------


def _at_one_timestamp(
    admin: AdminClient, addresses: Mapping[StoreId, Address], route: RegionRoute
) -> list[ReplicaFacts]:
    """The hash of what a read at a new timestamp returns, for each replica, the leader first."""
    region = route.region
    leader = route.leader_store or region.peers[0].store_id
    try:
        ts = oracle_ts(admin, addresses.values(), timeout_ms=HASH_TIMEOUT_MS)
        leader = _make_final(admin, addresses, leader, region, ts)
    except AdminError as error:
        return [ReplicaFacts(region.id, leader, error=error.reason)]
    stores = sorted((peer.store_id for peer in region.peers), key=lambda store_id: store_id != leader)
    found: list[ReplicaFacts] = []
    floor = 0
    for store_id in stores:
        facts = _hash_visible(admin, addresses[store_id], store_id, route, ts, floor)
        floor = floor or facts.applied
        found.append(facts)
    return found


def _make_final(
    admin: AdminClient, addresses: Mapping[StoreId, Address], leader: StoreId, region: Region, ts: Ts
) -> StoreId:
    """Read at `ts` on the leader, and return its store. From then on, only locks that already exist can still commit at
    or below `ts`. `leader` may be outdated: comparing the earlier regions can take minutes.

    Raises:
        AdminError: the leader did not answer in time.
    """
    body = msgspec.msgpack.encode(GetRequest(region.epoch, region.start or b"\0", ts))
    deadline = time.monotonic() + SETTLE_S
    while True:
        request = AdminRequest(addresses[leader], Kind.KV_GET, body, region.id)
        try:
            admin.request(request, GetReply, timeout_ms=HASH_TIMEOUT_MS)
        except AdminError as error:
            if time.monotonic() >= deadline:
                raise
            if isinstance(error.detail, NotLeader) and error.detail.leader_store in addresses:
                leader = error.detail.leader_store
            time.sleep(POLL_S)
        else:
            return leader


def _hash_visible(
    admin: AdminClient, address: Address, store_id: StoreId, route: RegionRoute, ts: Ts, floor: int
) -> ReplicaFacts:
    region = route.region
    cursor, applied, total = b"", 0, 0
    deadline = time.monotonic() + SETTLE_S
    while True:
        request = hash_request(address, region.id, cursor, ts=ts, version=region.epoch.version)
        try:
            page = _request_until_answered(admin, request, ReplicaHashReply)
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


def _request_until_answered(admin: AdminClient, request: AdminRequest, reply_type: type[Reply]) -> Reply:
    """Repeat the request while the region is busy or a key is locked.

    Raises:
        AdminError: the last error.
    """
    deadline = time.monotonic() + SETTLE_S
    while True:
        try:
            return admin.request(request, reply_type, timeout_ms=HASH_TIMEOUT_MS)
        except AdminError:
            if time.monotonic() >= deadline:
                raise
            time.sleep(POLL_S)
