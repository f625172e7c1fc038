"""Checks the data of a NoKV cluster after its measurements, because the speed of wrong results is of no interest."""

from typing import Final

import nokv
from nokv.node.admin import Address, AdminClient
from nokv.testing.lost_writes.audit import compare_replicas
from nokv.testing.lost_writes.writers import key_of
from ops.bench.calls import nokv_shop
from ops.bench.comparison.cases import Layout

READ_KEYS_MAX: Final = 100_000
"""Maximum number of keys that are read, which takes a few seconds. Replicas are compared completely."""
ATTEMPTS: Final = 3
"""The comparison of replicas is repeated if the schedulers have changed a region meanwhile."""


def inconsistencies(url: str, layout: Layout) -> list[str]:
    """One line for each kind of damage: wrong data, and replicas that differ."""
    with nokv.Client(url, timeout=30.0) as db, AdminClient() as admin:
        # The reads also resolve the locks that clients have left.
        damage = nokv_shop.damage(db, layout) if layout.application else _wrong_values(db, layout)
        addresses = {store.info.id: Address(store.info.client_addr) for store in db.cluster.stores()}
        for _ in range(ATTEMPTS):
            routes = db.cluster.regions()
            regions = compare_replicas(admin, addresses, routes)
            if [route.region for route in routes] == [route.region for route in db.cluster.regions()]:
                break
    return [*(f"replicas differ: {region.describe()}" for region in regions if not region.equal), *damage]


def _wrong_values(db: nokv.Client, layout: Layout) -> list[str]:
    keys = [key_of(number) for number in range(0, layout.keys, -(-layout.keys // READ_KEYS_MAX))]
    values = db.get_many(keys)
    if wrong := [key for key in keys if key not in values or len(values[key]) != layout.value_bytes]:
        return [f"{len(wrong)} of {len(keys)} keys have no value of {layout.value_bytes} bytes: {wrong[0]!r}, ..."]
    return []
