"""`lookup` returns what a dict returns, wherever the borders of the regions lie."""

from hypothesis import given, settings
from hypothesis import strategies as st

from nokv.client.lookup import Query
from nokv.client.routing.key_range import KeyRange
from nokv.proto.kv import Follow
from nokv.testing import MemoryClient

KEYS = st.sampled_from([prefix + bytes([letter]) for prefix in (b"i", b"r") for letter in b"abcd"])
VALUES = st.sampled_from([b"-a", b"-b", b"-c", b"-x"])


@settings(max_examples=150)
@given(
    stored=st.dictionaries(KEYS, VALUES),
    own=st.dictionaries(KEYS, st.none() | VALUES, max_size=2),
    splits=st.sets(KEYS, max_size=2),
    keys=st.lists(KEYS, unique=True, max_size=3),
    bounds=st.tuples(KEYS, KEYS),
    limit=st.integers(0, 4),
    reverse=st.booleans(),
)
def test_a_lookup_agrees_with_a_dict(stored, own, splits, keys, bounds, limit, reverse) -> None:
    query = Query(keys, KeyRange(*bounds), limit, reverse, Follow(b"r", 1))

    def check(view, data: dict) -> None:
        pairs = [(key, value) for key, value in data.items() if value and bounds[0] <= key < bounds[1]]
        pairs = sorted(pairs, reverse=reverse)[:limit]
        found = view.lookup(query)
        assert found.pairs == pairs
        assert found.values == {key: data.get(key) for key in (*keys, *(b"r" + value[1:] for _, value in pairs))}

    with MemoryClient(splits=sorted(splits)) as db:
        db.put_many(stored)
        check(db, stored)
        with db.snapshot() as snapshot:
            db.run(lambda tx: (check(tx, stored), tx.write_many(own), check(tx, stored | own)))
            check(snapshot, stored)
