"""Bulk loads: bounded memory, progress, errors, and how they continue."""

import asyncio
import itertools
import sys
from collections.abc import Iterator

import pytest

import nokv
from nokv.client._async.loader import ROUND_PAIRS
from nokv.client._sync import loader
from nokv.proto.frame import Kind
from nokv.testing import MemoryClient
from tests.client.fakes.fake_cluster import FakeCluster, Fault, ReceivedRequest
from tests.client.fakes.simulation import Simulation

COUNT = ROUND_PAIRS + 100


def numbered(count: int = COUNT) -> Iterator[tuple[bytes, bytes]]:
    """Pairs all over the key space, in no order."""
    return ((b"%c:%d" % (97 + number % 26, number), b"%d" % number) for number in range(count))


def test_a_loader_writes_all_pairs_and_reports_progress() -> None:
    taken: list[int] = []

    def watched() -> Iterator[tuple[bytes, bytes]]:
        for number, pair in enumerate(numbered()):
            taken.append(number)
            yield pair

    progress: list[tuple[int, int]] = []
    with MemoryClient(splits=[b"h", b"p"]) as db:
        load = db.loader(watched())
        assert load.run(on_progress=lambda written: progress.append((written, len(taken)))) == COUNT
        assert progress == [(ROUND_PAIRS, ROUND_PAIRS), (COUNT, COUNT)], "pairs are taken when they are needed"
        assert load.run() == load.written == COUNT
        assert dict(db.scan()) == dict(numbered())


def test_the_last_value_of_a_key_counts() -> None:
    with MemoryClient() as db:
        assert db.loader([(b"k", b"1"), (b"other", b""), (b"k", b"2")], ttl=60).run() == 3
        assert db.get(b"k") == b"2"
        assert 59 < (db.ttl(b"k") or 0) <= 60
        assert db.loader({b"k": b"3"}).run() == 1
        assert db.loader([]).run() == 0
        ages = db.space(b"age:", key=nokv.Utf8(), value=nokv.Json(int))
        assert ages.loader({"ada": 36, "bob": 41}).run() == 2
        assert dict(ages) == {"ada": 36, "bob": 41}


def test_a_loader_continues_after_an_error_without_a_gap() -> None:
    sim = Simulation(FakeCluster(cuts=(b"h", b"p")))

    async def scenario() -> None:
        async with sim.client(timeout=3) as db:
            load = db.loader(numbered())
            with nokv.deadline(0.0), pytest.raises(nokv.NokvError) as unsent:
                await load.run()
            assert unsent.value.outcome == "not_applied"

            def stall(written: int) -> None:
                if written == ROUND_PAIRS and not sim.net.gone:
                    sim.net.gone = set(sim.cluster.stores)

            with pytest.raises(nokv.NokvError) as caught:
                await load.run(on_progress=stall)
            assert caught.value.outcome == "unknown"
            assert load.written == ROUND_PAIRS
            with pytest.raises(nokv.UsageError, match="single"):
                await db.resolve(caught.value)
            sim.net.gone = set()
            assert await load.run() == COUNT
            assert {pair.key: pair.value async for pair in db.scan()} == dict(numbered())

    sim.run(scenario())


def test_a_repeated_request_of_a_load_does_not_undo_newer_writes() -> None:
    """The first answers of all three regions are lost. Before the repetition another client writes, and a region is
    split."""
    cluster = FakeCluster(cuts=(b"h", b"p"))
    sim = Simulation(cluster)
    received: list[int] = []

    def disturb(request: ReceivedRequest) -> Fault | None:
        if request.kind != Kind.KV_ONE_PHASE:
            return None
        received.append(request.region_id)
        if len(received) == 4:
            cluster.split(b"c")
            cluster.put([(b"a:0", b"newer")])
        return Fault.LOSE_REPLY if len(received) <= 3 else None

    async def scenario() -> None:
        cluster.rule(disturb)
        async with sim.client(timeout=20) as db:
            assert await db.loader(numbered(3000)).run() == 3000
            found = {pair.key: pair.value async for pair in db.scan()}
            assert found == dict(numbered(3000)) | {b"a:0": b"newer"}

    sim.run(scenario())
    assert len(set(received[:3])) == 3


def test_only_loads_and_calls_in_a_block_have_a_low_priority() -> None:
    sim = Simulation(FakeCluster())

    async def scenario() -> None:
        async with sim.client() as db:
            await db.loader(numbered(10)).run()
            await db.get(b"k")
            with nokv.low_priority():
                assert len([pair async for pair in db.scan()]) == 10

    sim.run(scenario())
    assert {one.kind for one in sim.cluster.received if one.has_low_priority} == {Kind.KV_ONE_PHASE, Kind.KV_SCAN}
    assert max(one.deadline_ms for one in sim.cluster.received) <= 5000


def test_a_slow_load_does_not_time_out_while_it_makes_progress() -> None:
    sim = Simulation(FakeCluster())
    faults = iter([fault for left in range(7, 0, -1) for fault in (None, *[Fault.LOSE_REQUEST] * left)])
    sim.cluster.rule(lambda request: next(faults, None) if request.kind == Kind.KV_ONE_PHASE else None)

    async def scenario() -> None:
        async with sim.client(timeout=3) as db:
            assert await db.loader(numbered(8000)).run() == 8000

    sim.run(scenario())
    assert not list(faults), "seven rounds of attempts have each lost a second"


def test_an_invalid_pair_is_named_and_ends_the_load() -> None:
    with MemoryClient() as db:
        load = db.loader([(b"a", b""), (b"b", b""), (b"", b"")])
        with pytest.raises(nokv.UsageError, match="at least one byte") as caught:
            load.run()
        assert "index 2" in caught.value.__notes__[0]
        with pytest.raises(nokv.UsageError, match="new loader"):
            load.run()
        with pytest.raises(TypeError, match="value is a str"):
            db.loader([(b"a", "text")]).run()  # type: ignore[list-item]


def test_a_load_that_was_cancelled_in_flight_does_not_overwrite_a_later_write_when_it_continues() -> None:
    sim = Simulation(FakeCluster())
    sim.cluster.fail_next(Kind.KV_ONE_PHASE, Fault.LOSE_REPLY)

    async def scenario() -> None:
        async with sim.client() as db:
            loader = db.loader([(b"k", b"loaded")])
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(loader.run(), 0.1)
            assert await db.get(b"k") == b"loaded"
            await db.put(b"k", b"newer")

            await loader.run()

            assert await db.get(b"k") == b"newer"

    sim.run(scenario())


def run_interrupted(load: nokv.Loader, at: int) -> bool:
    """Raise KeyboardInterrupt at the call or return number `at` in the code that loads and commits. Python handles
    signals at such points. Returns False if the load has ended before."""
    points = itertools.count()

    def interrupt(frame, event, _argument) -> None:
        is_in_load = frame.f_code.co_filename.endswith(("loader.py", "commits.py", "outcome.py"))
        may_be_closing = frame.f_code.co_name == "<genexpr>"  # Python would ignore the exception
        if is_in_load and not may_be_closing and event != "c_call" and next(points) == at:
            raise KeyboardInterrupt

    sys.setprofile(interrupt)
    try:
        load.run()
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
    return False


def test_a_load_that_is_interrupted_at_any_point_loses_no_pair_and_undoes_no_newer_write(monkeypatch) -> None:
    monkeypatch.setattr(loader, "ROUND_PAIRS", 2)
    pairs = [(key, b"loaded") for key in (b"a", b"x", b"b", b"y")]
    for at in itertools.count():
        with MemoryClient(splits=[b"m"]) as db:
            load = db.loader(pairs)
            if not run_interrupted(load, at):
                break
            newer = {key: b"newer" for key, _ in db.scan()}
            db.put_many(newer)

            try:
                written = load.run()
            except nokv.UsageError as error:
                assert "new loader" in str(error)
                written = load.written + db.loader(pairs[load.written :]).run()

            assert (written, dict(db.scan())) == (len(pairs), dict(pairs) | newer), f"interrupt {at}"
    assert at > 50
