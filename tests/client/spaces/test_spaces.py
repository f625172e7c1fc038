"""Spaces on clients, transactions and snapshots, blocking and asynchronous."""

import weakref
from collections.abc import Iterator, MutableMapping
from datetime import date
from itertools import product
from typing import Annotated, Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import nokv
from nokv import Counter, Int, Json, Msgpack, Raw, Space, Tuple, Utf8
from nokv.client.spaces.bounds import Bounds
from nokv.testing import AsyncMemoryClient, ManualClock, MemoryClient


class User(msgspec.Struct):
    name: str
    born: int = 0


ADA, BOB, EVE = User("Ada", 1815), User("Bob", 1916), User("Eve", 1978)


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def db(clock: ManualClock) -> Iterator[MemoryClient]:
    """The region boundary lies in the middle of the space."""
    with MemoryClient(splits=[b"user:", b"user:c"], clock=clock) as db:
        db.put(b"user9", b"before")
        db.put(b"user;", b"behind")
        yield db


@pytest.fixture
def users(db: MemoryClient) -> Space[str, User]:
    return db.space(b"user:", key=Utf8(), value=Msgpack(User))


def test_a_space_is_a_mapping(db: MemoryClient, users: Space[str, User]) -> None:
    assert isinstance(users, MutableMapping)
    assert not users
    assert len(users) == 0
    users["ada"] = ADA
    users.update({"bob": BOB}, eve=EVE)
    assert users["ada"] == ADA
    assert db.get(b"user:ada") == Msgpack(User).encode(ADA)
    assert "ada" in users
    assert "zoe" not in users
    assert 5 not in users  # type: ignore[comparison-overlap]
    assert list(users) == ["ada", "bob", "eve"]
    assert dict(users) == {"ada": ADA, "bob": BOB, "eve": EVE}
    assert len(users) == 3
    with pytest.raises(KeyError):
        users["zoe"]
    with pytest.raises(KeyError):
        del users["zoe"]
    assert users.get("zoe") is None
    assert users.get("zoe", ADA) == ADA
    assert users.setdefault("zoe", EVE) == EVE
    assert users.pop("zoe") == EVE
    assert users.pop("zoe", None) is None
    assert users.popitem() == ("ada", ADA)
    del users["bob"]
    assert dict(users) == {"eve": EVE}
    users.clear()
    assert dict(users) == {}
    assert db.get_many([b"user9", b"user;"]) == {b"user9": b"before", b"user;": b"behind"}


def test_views_can_cover_a_range(users: Space[str, User]) -> None:
    users.put_many({"ada": ADA, "bob": BOB})
    users["eve"] = EVE
    assert list(users.items("b")) == [("bob", BOB), ("eve", EVE)]
    assert list(users.items("a", "c")) == [("ada", ADA), ("bob", BOB)]
    assert list(users.items(prefix=b"e")) == [("eve", EVE)]
    assert list(users.keys("b", "e")) == ["bob"]
    assert list(users.values()) == [ADA, BOB, EVE]
    assert list(users.values("a", "c")) == [ADA, BOB]
    assert len(users.items("a", "c")) == len(users.keys(prefix=b"a")) + 1 == 2
    assert ("ada", ADA) in users.items()
    assert "ada" in users.keys()  # noqa: SIM118
    assert "eve" not in users.keys("a", "c")
    assert ("eve", EVE) not in users.items("a", "c")
    assert users.keys("a", "c") & {"ada", "eve", 5} == {"ada"}
    assert EVE in users.values()
    assert EVE not in users.values("a", "c")
    assert len(users.values("b")) == 2
    view = users.keys()
    assert list(view) == list(view)
    assert list(users.scan(reverse=True, limit=2, page=1)) == [("eve", EVE), ("bob", BOB)]
    assert list(users.scan_keys("b", reverse=True)) == ["eve", "bob"]
    assert list(users.keys("b", prefix=b"b")) == ["bob"]
    assert list(users.keys("c", prefix=b"b")) == []
    assert list(users.scan_keys(after="ada", limit=1)) == ["bob"]
    assert list(users.scan_keys(after="bob", reverse=True)) == ["ada"]


def test_an_iteration_reads_from_one_snapshot(users: Space[str, User]) -> None:
    """Deleting keys during an iteration causes no KeyError."""
    users.put_many({"ada": ADA, "bob": BOB, "eve": EVE})
    values = iter(users.values())
    assert next(values) == ADA
    users.clear()
    assert list(values) == [BOB, EVE]


def test_snapshots_work_with_a_clock_that_starts_at_0() -> None:
    with MemoryClient(clock=ManualClock(0)) as db:
        db.put(b"k", b"v")
        assert db.get(b"k") == b"v"


def test_spaces_encode_arguments_and_decode_results(users: Space[str, User], clock: ManualClock) -> None:
    users.put("ada", ADA, ttl=10)
    assert users.ttl("ada") == 10
    assert users.touch("ada", 20)
    clock.advance(19)
    assert users.exists("ada")
    clock.advance(1)
    assert not users.exists("ada")
    assert users.ttl("ada") == 0.0
    assert users.cas("ada", None, ADA) == (True, ADA)
    assert users.cas("ada", BOB, EVE) == (False, ADA)
    assert users.cas("ada", ADA, None) == (True, None)
    users.put_many([("ada", ADA), ("bab", BOB)], ttl=5)
    assert users.get_many(["bab", "none", "ada"]) == {"bab": BOB, "ada": ADA}
    users.delete_many(["ada", "bab", "none"])
    users.delete("ada")
    users["eve"] = EVE
    assert users.delete_range("a", "e") == 0
    assert users.delete_range(prefix=b"ev") == 1


def test_spaces_of_counters_can_be_added_to(db: MemoryClient) -> None:
    hits = db.space(b"hits:", key=Utf8(), value=Counter())
    assert [hits.add("home"), hits.add("home", 41)] == [1, 42]
    assert hits["home"] == 42
    hits["home"] = 7
    assert hits.add("home", -8) == -1


class Hexadecimal:
    def encode(self, value: int) -> bytes:
        return b"%x" % value

    def decode(self, data: bytes) -> int:
        return int(data, 16)


@pytest.mark.parametrize(("codec", "total"), [(Json(int), 12), (Json(float), 12.0), (Raw(), b"12"), (Utf8(), "12")])
def test_add_works_with_every_codec_that_reads_decimal_text(db: MemoryClient, codec: Any, total: object) -> None:
    hits = db.space(b"hits:", key=Utf8(), value=codec)
    hits.add("home", 13)
    with db.begin() as tx:
        hits.on(tx).add("home", -1)
    assert hits["home"] == total


@pytest.mark.parametrize("codec", [Msgpack(int), Int(), Json(str), Json(User), Hexadecimal()])
def test_add_is_refused_if_the_codec_would_misread_the_sum(db: MemoryClient, codec: Any) -> None:
    hits = db.space(b"hits:", key=Utf8(), value=codec)
    with db.begin() as tx:
        for space in (hits, hits.on(tx)):
            with pytest.raises(nokv.UsageError, match=f"the codec {type(codec).__name__} .* use Counter"):
                space.add("home")
    assert not hits


def test_add_needs_bounds_that_keep_the_sum_within_the_type(db: MemoryClient) -> None:
    natural: Any = Annotated[int, msgspec.Meta(ge=0)]
    stock = db.space(b"stock:", key=Utf8(), value=Json(natural))
    assert stock.add("pen", 2) == 2
    with pytest.raises(nokv.UsageError, match="cannot read a sum such as -1"):
        stock.add("pen", -1)
    with db.begin() as tx:
        stock.on(tx).add("pen", -1, min=0)
    assert stock["pen"] == 1


def test_cas_finds_an_equal_value_that_has_other_bytes(db: MemoryClient) -> None:
    prices = db.space(b"prices:", key=Utf8(), value=Json(dict[str, float]))
    prices["pen"] = {"net": 1, "gross": 2}
    assert prices.cas("pen", {"gross": 2.0, "net": 1.5}, {}) == (False, {"net": 1.0, "gross": 2.0})
    assert prices.cas("pen", {"gross": 2.0, "net": 1.0}, {}) == (True, {})


@pytest.mark.parametrize(("codec", "key"), [(Json(int, strict=True), 9), (Msgpack(str, strict=True), "a")])
def test_bounds_are_refused_if_a_strict_codec_does_not_keep_the_order_of_keys(
    db: MemoryClient, codec: Any, key: Any
) -> None:
    space = db.space(b"odd:", key=codec, value=Raw())
    space[key] = b""
    for call in (space.scan, space.scan_keys, space.count, space.delete_range, space.watch):
        with pytest.raises(nokv.UsageError, match="does not store the keys of this space in their order"):
            call(None, key)
    assert (list(space), list(space.scan(after=key, any_order=True))) == ([key], [])


def test_tuple_keys_can_be_scanned_by_prefix(db: MemoryClient) -> None:
    events = db.space(b"ev:", key=Tuple(Utf8(), Int()), value=Raw())
    for who, at in (("ada", 2), ("ada", -1), ("ada", 10), ("adam", 0), ("b", 5)):
        events[who, at] = b"%d" % at
    assert list(events) == [("ada", -1), ("ada", 2), ("ada", 10), ("adam", 0), ("b", 5)]
    codec = Tuple(Utf8(), Int())
    assert [key for key, _ in events.items(prefix=codec.prefix("ada"))] == [("ada", -1), ("ada", 2), ("ada", 10)]
    assert list(events.keys(("ada", 0), ("ada", 10))) == [("ada", 2)]


def test_a_space_can_be_used_in_a_transaction(db: MemoryClient, users: Space[str, User]) -> None:
    users["ada"] = ADA
    with db.begin() as tx:
        inside = users.on(tx)
        assert inside["ada"] == ADA
        inside["ada"] = User("Ada", 1816)
        inside["zoe"] = EVE
        assert dict(inside) == {"ada": User("Ada", 1816), "zoe": EVE}
        assert inside.pop("zoe") == EVE
        assert dict(users) == {"ada": ADA}
        for refused in (lambda: inside.cas("ada", None, None), lambda: inside.clear()):
            with pytest.raises(nokv.UsageError, match="transaction"):
                refused()
    assert dict(users) == {"ada": User("Ada", 1816)}
    with pytest.raises(RuntimeError), db.begin() as tx:
        users.on(tx)["ada"] = EVE
        raise RuntimeError
    assert users["ada"] == User("Ada", 1816)


def test_a_space_of_a_snapshot_is_read_only(db: MemoryClient, users: Space[str, User]) -> None:
    users["ada"] = ADA
    with db.snapshot() as snapshot:
        users["ada"] = BOB
        then = users.on(snapshot)
        assert then["ada"] == ADA
        assert list(then.items()) == [("ada", ADA)]
        assert then.get_many(["ada"]) == {"ada": ADA}
        with pytest.raises(nokv.UsageError, match="snapshot"):
            then["ada"] = EVE
        with pytest.raises(nokv.UsageError):
            then.touch("ada", 5)


def test_errors_for_foreign_bytes_name_the_key(db: MemoryClient, users: Space[str, User]) -> None:
    db.put(b"user:bad", b"\xc1")
    db.put(b"user:\xff", b"")
    for call in (lambda: users["bad"], lambda: list(users.items()), lambda: users.get_many(["bad"])):
        with pytest.raises(nokv.CodecError, match="user:bad") as caught:
            call()
        assert caught.value.key == b"user:bad"
        assert isinstance(caught.value, ValueError)
    with pytest.raises(nokv.CodecError, match="utf-8") as caught:
        list(users)
    assert caught.value.key == b"user:\xff"


def test_reads_of_many_keys_can_leave_out_what_they_cannot_decode(db: MemoryClient, users: Space[str, User]) -> None:
    users.put_many({"ada": ADA, "bob": BOB, "eve": EVE})
    db.put_many({b"user:bad": b"\xc1", b"user:c\xff": b""})
    good = [("ada", ADA), ("bob", BOB), ("eve", EVE)]
    assert list(users.scan(errors="ignore")) == list(users.items(errors="ignore")) == good
    assert list(users.values(errors="ignore")) == [ADA, BOB, EVE]
    assert list(users.keys(errors="ignore")) == ["ada", "bad", "bob", "eve"], "the key itself is good"
    assert list(users.scan(limit=2, errors="ignore")) == good[:2], "the limit counts results"
    assert users.get_many(["ada", "bad"], errors="ignore") == {"ada": ADA}
    reported: list[nokv.CodecError] = []
    assert list(users.scan(errors=reported.append)) == good
    assert [error.key for error in reported] == [b"user:bad", b"user:c\xff"]
    with pytest.raises(nokv.UsageError, match="errors must be"):
        users.scan(errors="skip")  # type: ignore[arg-type]
    with pytest.raises(nokv.UsageError, match="limit"):
        users.scan(limit=0, errors="ignore")


def test_an_iteration_can_continue_after_an_error(db: MemoryClient, users: Space[str, User]) -> None:
    users.put_many({"ada": ADA, "bob": BOB})
    db.put(b"user:bad", b"\xc1")
    pairs = users.scan()
    assert next(pairs) == ("ada", ADA)
    with pytest.raises(nokv.CodecError, match="user:bad"):
        next(pairs)
    assert list(pairs) == [("bob", BOB)]


def test_errors_of_a_write_name_the_key_and_the_field(db: MemoryClient, users: Space[str, User]) -> None:
    wrong = User("Bob", "1916")  # type: ignore[arg-type]
    for call in (
        lambda: users.put("bob", wrong),
        lambda: users.put_many({"ada": ADA, "bob": wrong}),
        lambda: users.update(bob=wrong),
        lambda: users.cas("bob", None, wrong),
    ):
        with pytest.raises(nokv.CodecError, match=r'"user:bob".*born') as caught:
            call()
        assert caught.value.key == b"user:bob"
    assert dict(users) == {}


def test_errors_of_foreign_codecs_name_the_key(db: MemoryClient) -> None:
    class Dates:
        def encode(self, value: date) -> bytes:
            return value.isoformat().encode()

        def decode(self, data: bytes) -> date:
            return date.fromisoformat(data.decode())

    days = db.space(b"day:", key=Utf8(), value=Dates())
    days["new year"] = date(2027, 1, 1)
    db.put(b"day:old", b"yesterday")
    assert dict(days.items(errors="ignore")) == {"new year": date(2027, 1, 1)}
    with pytest.raises(nokv.CodecError, match="day:old"):
        days["old"]


def test_invalid_spaces_are_refused(db: MemoryClient) -> None:
    with pytest.raises(nokv.UsageError, match="prefix"):
        db.space(b"", key=Raw(), value=Raw())
    with pytest.raises(TypeError):
        db.space("user:", key=Raw(), value=Raw())  # type: ignore[arg-type]
    users = db.space(b"user:", key=Utf8(), value=Json(int))
    with pytest.raises(TypeError):
        users.put(b"bytes", 5)  # type: ignore[arg-type]
    with pytest.raises(nokv.LimitError):
        users["k" * 400] = 1
    assert users != db.space(b"user:", key=Utf8(), value=Json(int))
    assert len({users, users}) == 1


def test_a_prefix_of_only_0xff_bytes_works(db: MemoryClient) -> None:
    """No key is above all keys with this prefix, so the scan has no end. It still returns only these keys."""
    last = db.space(b"\xff\xff", key=Raw(), value=Raw())
    last[b""] = b"0"
    last[b"\xff"] = b"1"
    db.put(b"\xff", b"below")
    assert dict(last) == {b"": b"0", b"\xff": b"1"}
    last.clear()
    assert db.get(b"\xff") == b"below"


async def test_the_async_space_has_the_same_calls() -> None:
    async with AsyncMemoryClient(regions=3) as db:
        users = db.space(b"user:", key=Utf8(), value=Json(User))
        await users.put("ada", ADA)
        await users.put_many({"bob": BOB, "eve": EVE}, ttl=60)
        assert await users.get("ada") == ADA
        assert await users.get("zoe", EVE) == EVE
        assert [pair async for pair in users.items("b")] == [("bob", BOB), ("eve", EVE)]
        assert [key async for key in users] == [key async for key in users.keys()] == ["ada", "bob", "eve"]  # noqa: SIM118
        assert await users.count() == 3
        assert (await users.cas("ada", ADA, BOB)).swapped
        async with db.begin() as tx:
            inside = users.on(tx)
            assert await inside.get("ada") == BOB
            await inside.delete("bob")
            assert [key async for key in inside] == ["ada", "eve"]
        async with db.snapshot() as snapshot:
            assert await users.delete_range() == 2
            assert await users.on(snapshot).count() == 2
        assert not await users.exists("ada")
        await db.put(b"user:bad", b"")
        await users.put("eve", EVE)
        assert [pair async for pair in users.items(errors="ignore")] == [("eve", EVE)]
        assert [key async for key in users.scan_keys(after="bad")] == ["eve"]
        assert await users.get_many(["bad", "eve"], errors="ignore") == {"eve": EVE}


NUMBERS = [-70_000, -200, -33, -32, -1, 0, 9, 10, 127, 128, 300, 1 << 40]
TEXTS = ["".join(letters) for size in range(3) for letters in product('\n !"5\\aé', repeat=size)]
UNORDERED = [
    (Msgpack(int), NUMBERS),
    (Json(str), TEXTS),
    (Counter(), NUMBERS),
    (Tuple(Utf8(), Json(int)), list(product("ab", NUMBERS))),
]


@pytest.mark.parametrize(("codec", "keys"), UNORDERED)
def test_the_ranges_of_bounds_contain_each_key_between_them_once(codec: Any, keys: list[Any]) -> None:
    stored = {key: b"s" + codec.encode(key) for key in keys}
    for start, end in product(keys, keys):
        ranges = Bounds(b"s", codec, start, end).ranges(b"s", b"t")
        wanted = sorted(raw for key, raw in stored.items() if start <= key < end)
        assert [raw for part in ranges for raw in wanted if part.has(raw)] == wanted


@pytest.mark.parametrize(("codec", "keys"), [(Msgpack(int), range(100, 200)), (Json(str), map(str, range(100, 200)))])
def test_bounds_on_usual_numbers_and_texts_read_no_other_keys(codec: Any, keys: Any) -> None:
    keys = list(keys)
    for start, wanted in ((None, keys[:45]), (keys[15], keys[15:45])):
        ranges = Bounds(b"", codec, start, keys[45]).ranges(b"", None)
        assert [key for key in keys if any(part.has(codec.encode(key)) for part in ranges)] == wanted


@pytest.mark.slow
@pytest.mark.parametrize(("codec", "keys"), UNORDERED)
@settings(max_examples=15)
@given(data=st.data())
def test_bounds_select_by_value_if_the_codec_does_not_keep_the_order(
    codec: Any, keys: Any, data: st.DataObject
) -> None:
    start, end = (data.draw(st.none() | st.sampled_from(keys)) for _ in range(2))
    with MemoryClient() as db:
        space = db.space(b"odd:", key=codec, value=Raw())
        space.put_many(dict.fromkeys(keys, b""))
        wanted = [key for key in space if (start is None or start <= key) and (end is None or key < end)]
        assert list(space.scan_keys(start, end)) == wanted
        assert list(filter(space.keys(start, end).__contains__, space)) == wanted
        assert list(space.scan_keys(start, end, reverse=True, limit=3, any_order=True)) == wanted[::-1][:3]
        with db.begin() as tx:
            assert (
                list(space.on(tx).scan_keys(start, end, after=next(iter(wanted), None), any_order=True)) == wanted[1:]
            )
        assert space.count(start, end) == space.delete_range(start, end) == len(wanted)
        assert set(space) == set(keys) - set(wanted)


def test_a_scan_of_several_ranges_has_one_snapshot_and_a_watch_has_the_same_bounds(db: MemoryClient) -> None:
    space = db.space(b"odd:", key=Msgpack(int), value=Raw())
    space.put_many({1: b"", -1: b""})
    with space.watch(None, 5) as changes:
        assert next(keys := space.scan_keys(None, 5)) == 1
        space.put_many({7: b"", -2: b""})
        assert (list(keys), next(changes).key) == ([-1], -2)


def test_a_bounded_scan_gives_up_its_snapshot_at_its_limit(db: MemoryClient, monkeypatch: pytest.MonkeyPatch) -> None:
    space = db.space(b"odd:", key=Msgpack(int), value=Raw())
    space.put_many({1: b"", 2: b"", -1: b""})
    unused = [db.snapshot()]
    snapshot = weakref.ref(unused[0])
    monkeypatch.setattr(db, "snapshot", unused.pop)

    keys = space.scan_keys(None, 5, limit=1)

    assert (list(keys), list(keys), snapshot()) == ([1], [], None)
