"""Single keys, ranges and values that expire give the same results with every kind of client, in memory and on a real
cluster."""

import pytest

import nokv
from nokv import KV, CasResult
from tests.client.conformance.backends import REGIONS, Backend

KEYS = [b"\0", b"0", b"00", b"1\0", b"1\xff", b":", b"A", b"Z", b"e", b"f", b"f\0", b"g", b"zz", b"\xff\xff"]
"""Keys on both sides of each boundary between two regions, and exactly on the boundaries."""


@pytest.fixture
def filled(db: Backend) -> Backend:
    for key in KEYS:
        db.put(key, b"v" + key)
    return db


def pairs(keys: list[bytes]) -> list[KV]:
    return [KV(key, b"v" + key) for key in keys]


@pytest.mark.sample(1)
def test_regions_tile_the_key_space(db: Backend) -> None:
    regions = [route.region for route in db.wait(db.client.cluster.regions())]
    assert len(regions) >= REGIONS
    assert [region.start for region in regions] == [b"", *(region.end for region in regions[:-1])]
    assert db.wait(db.client.cluster.status()).state == "healthy"


def test_a_read_with_max_staleness_returns_a_value_or_the_default(db: Backend) -> None:
    """The only replica of a region has all writes."""
    numbers = db.client.space(b"n/", key=nokv.Utf8(), value=nokv.Int())
    db.put(b"k", b"v", ttl=600)
    db.wait(numbers.put("one", 1))
    assert db.get(b"k", max_staleness=5) == db.get(b"k", read_mode="follower", max_staleness=0) == b"v"
    assert db.get(b"missing", 7, max_staleness=float("inf")) == 7
    assert db.wait(numbers.get("one", max_staleness=0.5)) == db.wait(numbers.get("one", read_mode="read-index")) == 1
    assert db.wait(numbers.get("two", 2, max_staleness=0.5)) == 2


def test_a_single_key_can_be_written_read_and_deleted(db: Backend) -> None:
    for key in KEYS:
        assert db.get(key) is None
        assert db.get(key, 7) == 7
        assert not db.exists(key)
        for value in (b"", b"short", b"long" * 100, bytes(range(256)) * 16):
            db.put(key, value)
            assert db.get(key, b"default") == value
            assert db.exists(key)
        db.delete(key)
        db.delete(key)
        assert db.get(key) is None


def test_the_longest_key_and_value_can_be_stored(db: Backend) -> None:
    key, value = b"k" * 400, b"v" * (1 << 20)
    db.put(key, value)
    assert db.get(key) == value
    assert db.scan(prefix=b"k") == [(key, value)]
    for wrong in (b"k" * 401, b""):
        with pytest.raises((nokv.LimitError, nokv.UsageError)):
            db.put(wrong, b"v")
    with pytest.raises(nokv.LimitError):
        db.put(b"k", value + b"v")
    with pytest.raises(TypeError):
        db.put("k", b"v")


def test_several_keys_can_be_written_read_and_deleted_at_once(filled: Backend) -> None:
    asked = [*KEYS[::-1], b"absent", KEYS[0]]
    assert list(filled.get_many(asked).items()) == list(pairs(KEYS[::-1]))
    assert filled.get_many([]) == {}
    filled.put_many({b"g1": b"1", b"g2": b"2"})
    filled.put_many([(b"g1", b"3"), (b"g3", b"4"), (b"g1", b"5")])
    filled.delete_many([b"g2", b"g2", b"zz"])
    assert filled.get_many([b"g1", b"g2", b"g3", b"zz"]) == {b"g1": b"5", b"g3": b"4"}
    filled.put_many({})
    filled.delete_many([])


@pytest.mark.parametrize("page", [1, 3, 1000])
def test_a_scan_returns_the_same_keys_with_any_bounds_direction_and_page_size(filled: Backend, page: int) -> None:
    for reverse in (False, True):
        step = -1 if reverse else 1
        assert filled.scan(page=page, reverse=reverse) == pairs(KEYS[::step])
        assert filled.scan(b"1\0", b"f\0", page=page, reverse=reverse) == pairs(KEYS[3:10][::step])
        assert filled.scan(prefix=b"f", page=page, reverse=reverse) == pairs(KEYS[9:11][::step])
        assert filled.scan(limit=5, page=page, reverse=reverse) == pairs(KEYS[::step][:5])
        assert filled.scan(b"h", b"i", page=page, reverse=reverse) == []
        assert filled.scan(b"b", b"a", page=page, reverse=reverse) == []
    assert filled.scan(keys_only=True, page=page) == [(key, b"") for key in KEYS]


def test_a_read_at_a_future_timestamp_is_refused(db: Backend) -> None:
    """After a read at a future timestamp, later commits would get even higher timestamps, and no client would see them
    until that time."""
    ahead = db.now() + (1 << 30)
    with pytest.raises(nokv.UsageError, match="is in the future"):
        db.within(lambda: db.client.snapshot(ahead), lambda s: s.get(b"0"))


def test_a_snapshot_does_not_see_later_writes(filled: Backend) -> None:
    before = filled.now()
    filled.put(b"A", b"new")
    filled.delete(b"zz")
    filled.put(b"aaa", b"new")
    reads = (
        lambda s: s.get(b"A"),
        lambda s: s.get_many([b"zz", b"aaa"]),
        lambda s: s.scan(),
        lambda s: s.scan(b"A", b"b", reverse=True),
    )
    assert filled.within(lambda: filled.client.snapshot(before), *reads) == [
        b"vA", {b"zz": b"vzz"}, pairs(KEYS), pairs([b"Z", b"A"]),
    ]  # fmt: skip
    assert filled.within(lambda: filled.client.snapshot(), *reads[:2]) == [b"new", {b"aaa": b"new"}]
    assert filled.now() > before


def test_compare_and_set_writes_only_if_the_value_matches(db: Backend) -> None:
    assert db.cas(b"k", b"x", b"1") == CasResult(False, None)
    assert db.cas(b"k", None, b"1") == CasResult(True, b"1")
    assert db.cas(b"k", None, b"2") == CasResult(False, b"1")
    assert db.cas(b"k", b"1", b"") == CasResult(True, b"")
    assert db.cas(b"k", None, b"2") == CasResult(False, b"")
    assert db.cas(b"k", b"", None) == CasResult(True, None)
    assert not db.exists(b"k")


def test_integer_operations_and_append_return_the_new_value(db: Backend) -> None:
    assert [db.add(b"n"), db.add(b"n", 41), db.add(b"n", -50)] == [1, 42, -8]
    assert [db.max(b"n", 3), db.max(b"n", 1), db.min(b"n", 2), db.min(b"m", 9)] == [3, 3, 2, 9]
    assert db.get(b"n") == b"2"
    assert [db.append(b"s", b"ab"), db.append(b"s", b""), db.append(b"s", b"\0")] == [2, 2, 3]
    db.put(b"n", b"%d" % ((1 << 63) - 1))
    for key in (b"n", b"s"):
        with pytest.raises(nokv.WrongTypeError) as caught:
            db.add(key)
        assert caught.value.key == key
    with pytest.raises(nokv.LimitError):
        db.put(b"s", b"x" * (1 << 20))
        db.append(b"s", b"y")


def test_values_are_not_found_after_their_time_to_live(db: Backend) -> None:
    db.put(b"0", b"1", ttl=1.0)
    db.put_many({b"A": b"2", b"B": b"3"}, ttl=1.0)
    db.put(b"z", b"4", ttl=1000)
    db.put(b"zz", b"5")
    assert db.scan() == [(b"0", b"1"), (b"A", b"2"), (b"B", b"3"), (b"z", b"4"), (b"zz", b"5")]
    assert 0 < db.ttl(b"0") <= 1.0
    assert 990 < db.ttl(b"z") <= 1000
    assert db.ttl(b"zz") is None
    assert db.ttl(b"absent") == 0.0
    before = db.now()
    db.pause(1.1)
    assert db.get(b"0") is None
    assert not db.exists(b"A")
    assert db.ttl(b"B") == 0.0
    assert db.get_many([b"0", b"A", b"B", b"z"]) == {b"z": b"4"}
    assert db.scan(reverse=True) == [(b"zz", b"5"), (b"z", b"4")]
    assert db.within(lambda: db.client.snapshot(before), lambda s: s.get(b"0")) == [b"1"]


def test_expired_values_count_as_absent(db: Backend) -> None:
    db.put(b"lease", b"me", ttl=0.5)
    db.put(b"n", b"10", ttl=0.5)
    assert db.cas(b"lease", None, b"you", ttl=100) == CasResult(False, b"me")
    assert db.add(b"n", 5) == 15
    db.pause(0.6)
    assert db.cas(b"lease", b"me", b"you") == CasResult(False, None)
    assert db.cas(b"lease", None, b"you", ttl=100) == CasResult(True, b"you")
    assert db.add(b"n", 5) == 5
    assert db.ttl(b"n") is None


def test_the_time_to_live_of_a_value_can_be_changed(db: Backend) -> None:
    assert not db.touch(b"k", 5)
    db.put(b"k", b"v", ttl=0.5)
    assert db.touch(b"k", 1000)
    db.pause(0.6)
    assert db.get(b"k") == b"v"
    assert 990 < db.ttl(b"k") <= 1000
    assert db.touch(b"k", None)
    assert db.ttl(b"k") is None
    assert db.touch(b"k", 0.2)
    db.pause(0.3)
    assert not db.touch(b"k", 5)
    db.put(b"k", b"w", ttl=100)
    db.put(b"k", b"x")
    assert db.ttl(b"k") is None


def test_delete_range_deletes_exactly_the_keys_in_the_range(filled: Backend) -> None:
    assert filled.delete_range(b"1\0", b"f") == len(KEYS[3:9])
    assert filled.scan(keys_only=True) == [(key, b"") for key in KEYS[:3] + KEYS[9:]]
    assert filled.delete_range(prefix=b"f") == 2
    assert filled.delete_range(prefix=b"f") == 0
    for wrong in ({}, {"start": b"b", "end": b"b"}, {"start": b"c", "prefix": b"b"}):
        with pytest.raises(nokv.UsageError):
            filled.delete_range(**wrong)
    assert filled.delete_range(b"") == 6
    assert filled.scan() == []


def test_a_call_without_time_left_raises_a_timeout_error(db: Backend) -> None:
    db.put(b"k", b"v")
    with nokv.deadline(0), pytest.raises(nokv.TimeoutError) as caught:
        db.get(b"k")
    assert caught.value.outcome == "not_applied"
    with nokv.deadline(60), nokv.deadline(30):
        assert db.get(b"k") == b"v"


@pytest.mark.slow
def test_a_closed_client_refuses_calls(db: Backend) -> None:
    db.put(b"k", b"v")
    db.close()
    db.close()
    with pytest.raises(nokv.ClientClosedError):
        db.get(b"k")
