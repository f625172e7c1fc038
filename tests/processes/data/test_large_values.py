"""After `limits.value_bytes_max` alone was raised, every call works with values of that size."""

import pytest

import nokv
from nokv.testing import LocalCluster

pytestmark = [pytest.mark.processes, pytest.mark.soak]


@pytest.mark.parametrize(("mib", "nodes"), [(2, 2), (17, 1)])
def test_every_call_works_with_the_largest_value(mib: int, nodes: int) -> None:
    first, second = b"1" * (mib << 20), b"2" * (mib << 20)
    with LocalCluster(nodes=nodes, workers=1, regions=2, settings={"limits.value_bytes_max": mib << 20}) as cluster:
        cluster.wait_ready()
        with nokv.Client(cluster.url, timeout=60, txn_timeout=60) as db:
            db.put(b"a", first)  # before the client knows the limits
            with db.watch(previous=True) as changes:
                db.cas(b"a", expect=first, new=second)
                change = next(changes)
            db.run(lambda tx: tx.put(b"z", first))
            db.loader({b"b": first}).run()
            stored = {b"a": second, b"b": first, b"z": first}
            found = [db.get_many(list(stored)), dict(db.scan()), dict(db.scan(reverse=True))]
            are_equal = [(change.previous, change.value) == (first, second), *(one == stored for one in found)]
            assert are_equal == [True] * 4
            with pytest.raises(nokv.LimitError):
                db.put(b"a", first + b".")
