"""The final check of a test run: every acknowledged write is there, and all replicas of every region are equal.

Reads through leaders show what clients see. Equal hashes of all replicas at one applied index show that the next leader
will answer the same.
"""

import time
from collections.abc import Callable, Sequence

from msgspec import Struct

import nokv
from nokv.node.admin import Address, AdminClient, AdminError, hash_request
from nokv.proto.control import RegionRoute, ReplicaHashReply
from nokv.proto.ids import StoreId
from nokv.testing.lost_writes.ledger import Finding, Ledger, decode_version

KEYS_PER_READ = 500
SETTLE_S = 20.0
"""How long replicas may take to apply all committed entries after the last write."""
POLL_S = 0.05
HASH_TIMEOUT_MS = 3000


class ReplicaView(Struct, frozen=True):
    """The data of one replica: applied index, number of records and page digests, or the error of the request."""

    store_id: StoreId
    applied: int = 0
    records: int = 0
    digests: tuple[bytes, ...] = ()
    error: str = ""


class RegionView(Struct, frozen=True):
    """All replicas of one region."""

    region_id: int
    replicas: tuple[ReplicaView, ...]

    @property
    def equal(self) -> bool:
        """Whether all replicas have answered with the same data at one applied index."""
        first = self.replicas[0]
        same = all((view.applied, view.digests) == (first.applied, first.digests) for view in self.replicas)
        return same and not any(view.error for view in self.replicas)

    def describe(self) -> str:
        """One line with the state of each replica."""
        said = (
            f"store {view.store_id}: {view.error or f'applied {view.applied}, {view.records} records'}"
            for view in self.replicas
        )
        return f"region {self.region_id}  {'  '.join(said)}"


async def read_back(db: nokv.AsyncClient, ledger: Ledger) -> list[Finding]:
    """Read every key of the ledger, in chunks of one snapshot each. Returns the keys with a wrong value."""
    findings = []
    keys = ledger.keys()
    for at in range(0, len(keys), KEYS_PER_READ):
        chunk = keys[at : at + KEYS_PER_READ]
        values = await db.get_many(chunk)
        for key in chunk:
            finding = ledger.judge(key, decode_version(values.get(key)))
            if finding is not None:
                findings.append(finding)
    return findings


def compare_replicas(
    admin: AdminClient,
    addresses: dict[StoreId, Address],
    routes: Sequence[RegionRoute],
    *,
    settle_s: float = SETTLE_S,
    reload: Callable[[], Sequence[RegionRoute]] | None = None,
) -> list[RegionView]:
    """The replicas of every region. Regions whose replicas differ are read again until they are equal.

    The reads are repeated for up to `settle_s` seconds. This time begins after the first pass, which can take long with
    many regions. `reload` returns the current routes, for a cluster whose schedulers may remove a replica meanwhile.
    """
    views = [look_at_region(admin, addresses, route) for route in routes]
    deadline = time.monotonic() + settle_s
    while not all(view.equal for view in views) and time.monotonic() < deadline:
        time.sleep(POLL_S)
        equal = {view.region_id: view for view in views if view.equal}
        routes = routes if reload is None else reload()
        views = [equal.get(route.region.id) or look_at_region(admin, addresses, route) for route in routes]
    return views


def look_at_region(admin: AdminClient, addresses: dict[StoreId, Address], route: RegionRoute) -> RegionView:
    """The current data of each replica of a region."""
    replicas = (_look_at_replica(admin, addresses[peer.store_id], peer.store_id, route) for peer in route.region.peers)
    return RegionView(route.region.id, tuple(replicas))


def _look_at_replica(admin: AdminClient, address: Address, store_id: StoreId, route: RegionRoute) -> ReplicaView:
    digests: list[bytes] = []
    applied = records = 0
    cursor = b""
    while True:
        try:
            page = admin.request(
                hash_request(address, route.region.id, cursor), ReplicaHashReply, timeout_ms=HASH_TIMEOUT_MS
            )
        except AdminError as error:
            return ReplicaView(store_id, error=error.reason)
        if digests and page.applied != applied:
            return ReplicaView(store_id, error=f"applied {applied} to {page.applied} while it was read")
        applied = page.applied
        cursor = page.cursor
        records += page.records
        digests.append(page.digest)
        if not cursor:
            return ReplicaView(store_id, applied, records, tuple(digests))
