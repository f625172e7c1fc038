"""Checks the data of a NoKV cluster after its measurements, because the speed of wrong results is of no interest."""

from collections.abc import Iterable
from typing import Final

import nokv
from nokv.cli.doctor.facts import ReplicaFacts
from nokv.cli.doctor.replica_facts import compare_replicas
from nokv.node.admin import Address, AdminClient
from nokv.testing.lost_writes.writers import key_of
from ops.bench.calls import nokv_shop
from ops.bench.comparison.cases import Layout

READ_KEYS_MAX: Final = 100_000
"""Maximum number of keys that are read, which takes a few seconds. Replicas are compared completely."""


def inconsistencies(url: str, layout: Layout) -> list[str]:
    """One line for each kind of damage: wrong data, and replicas that differ."""
    with nokv.Client(url, timeout=30.0) as db, AdminClient() as admin:
        # The reads also resolve the locks that clients have left.
        damage = nokv_shop.damage(db, layout) if layout.application else _wrong_values(db, layout)
        addresses = {store.info.id: Address(store.info.client_addr) for store in db.cluster.stores()}
        # As `doctor` compares them: while garbage collection scans a region, its replicas are never idle.
        return [*unequal_regions(compare_replicas(admin, addresses, db.cluster.regions())), *damage]


def unequal_regions(replicas: Iterable[ReplicaFacts]) -> list[str]:
    """One line for each region whose replicas differ or could not be read."""
    regions: dict[tuple[int, int], list[ReplicaFacts]] = {}
    for replica in replicas:
        regions.setdefault((replica.region_id, replica.version), []).append(replica)
    return [
        f"the replicas of region {region_id} differ: "
        + "; ".join(f"store {one.store_id}: {one.error or one.digest.hex()[:16]}" for one in found)
        for (region_id, _version), found in regions.items()
        if any(one.error or one.digest != found[0].digest for one in found)
    ]


def _wrong_values(db: nokv.Client, layout: Layout) -> list[str]:
    keys = [key_of(number) for number in range(0, layout.keys, -(-layout.keys // READ_KEYS_MAX))]
    values = db.get_many(keys)
    if wrong := [key for key in keys if key not in values or len(values[key]) != layout.value_bytes]:
        return [f"{len(wrong)} of {len(keys)} keys have no value of {layout.value_bytes} bytes: {wrong[0]!r}, ..."]
    return []
