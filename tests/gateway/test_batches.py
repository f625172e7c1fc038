"""Which commands share a transaction, and that they share neither delays nor errors with other keys."""

import asyncio
from contextlib import asynccontextmanager

import pytest

import nokv
from nokv.client.hooks import Hooks
from nokv.client.limits import Limits
from nokv.gateway.batching import queues
from nokv.gateway.call import Command
from nokv.gateway.commands.table import COMMANDS
from nokv.gateway.data import keyspace
from nokv.gateway.fairness.share import Share
from nokv.gateway.request_timer import REQUEST_S, RequestTimer
from nokv.gateway.resp import OK
from nokv.gateway.session import Session
from nokv.proto.access import Role
from nokv.testing import ManualClock
from tests.gateway.memory_gateway import MemoryGateway
from tests.gateway.security.policies import apply, codes, logged_in


class Commits(Hooks):
    count = 0

    def start(self, operation):
        self.count += operation == "commit"


def together(gateway, lines):
    return asyncio.gather(*(gateway(line, session=gateway.connect()) for line in lines))


@asynccontextmanager
async def hanging(gateway, keys, session=None, name="UNLINK"):
    """A write of these keys hangs during the block."""
    started, released = asyncio.Event(), asyncio.Event()

    async def hang(_call, _request):
        started.set()
        await released.wait()

    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(COMMANDS, name.encode(), Command(hang))
        task = asyncio.create_task(gateway(f"{name} {keys}", session=session or gateway.connect()))
        await started.wait()
        yield
        released.set()
        await task


async def test_commands_that_wait_for_a_key_share_a_commit_and_delay_no_other_key_or_read():
    gateway = MemoryGateway(commits := Commits())
    async with gateway.db:
        async with hanging(gateway, "hot"):
            waiting = together(gateway, ["INCR hot"] * 100)
            assert await gateway("INCR other") + await gateway("GET hot") == [1, None]
        assert await waiting == [[number] for number in range(1, 101)]
        assert commits.count == 2


async def test_a_transaction_that_hangs_delays_others_only_for_a_limited_time(monkeypatch):
    monkeypatch.setattr(queues, "PATIENCE_S", 0.01)
    gateway = MemoryGateway()
    async with gateway.db, hanging(gateway, "a b"):
        assert await gateway("INCR b") == [1]


@pytest.mark.parametrize("key", ["k", "k{}"])
@pytest.mark.parametrize("bad", ["SETRANGE k 20000000 x", f"MSET k 9 {'x' * 9000} 1", 'MSET k 9 "" 1'], ids=len)
async def test_a_command_beyond_a_limit_fails_alone(key, bad):
    gateway = MemoryGateway()
    async with gateway.db:
        good = [f"INCR {key.format(at)}" for at in range(6)]
        replies = [reply for [reply] in await together(gateway, [*good[:3], bad, *good[3:]])]
        assert replies.pop(3).startswith("ERR")
        assert replies == ([1, 2, 3, 4, 5, 6] if key == "k" else [1] * 6)


async def test_a_watch_sees_a_change_by_an_earlier_command_of_its_batch():
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway("HSET h f 1", "WATCH h", "MULTI", "HSET h f 3")
        await asyncio.gather(gateway("HSET h f 2", session=gateway.connect()), gateway("EXEC"))
        assert await gateway("HGET h f", "SET h 1") == [b"2", OK]


@pytest.mark.parametrize("lines", [["INCR hot"], ["MULTI", "INCR hot", "EXEC"]])
async def test_a_waiting_command_is_not_executed_without_its_right_or_its_client(lines):
    gateway = MemoryGateway()
    await apply(gateway.users, Role("batch", write=(b"",)))
    async with gateway.db:
        other, *sessions = [await logged_in(gateway, "batch") for _ in range(3)]
        async with hanging(gateway, "hot", other):
            for session in sessions:
                await gateway(*lines[:-1], session=session)
            refused, lost = (asyncio.create_task(gateway(lines[-1], session=session)) for session in sessions)
            await asyncio.sleep(0)
            await apply(gateway.users, Role("batch"))
            sessions[1].presence.closed()
        assert codes(await refused) == ["NOPERM"]
        with pytest.raises(ConnectionError):
            await lost
        assert await gateway.db.get(b"hot") is None


@pytest.mark.parametrize(("line", "code"), [("LPUSH k 1", 1), ("INCR k", "TRYAGAIN")])
async def test_a_connection_that_uses_collections_waits_through_an_outage(line, code, monkeypatch):
    gateway = MemoryGateway()

    def fail_once(**_options):
        monkeypatch.undo()
        raise nokv.TimeoutError("no answer")

    monkeypatch.setattr(gateway.db, "attempts", fail_once)
    async with gateway.db:
        assert codes(await gateway(line)) == [code]


async def test_a_command_that_has_waited_too_long_for_its_key_is_not_executed():
    gateway = MemoryGateway()
    async with gateway.db:
        async with hanging(gateway, "hot"):
            late = asyncio.create_task(gateway("INCR hot"))
            await asyncio.sleep(0)
            gateway.session.timer.limit_s = 0.01
        assert await late == ["TRYAGAIN too many commands wait for this key: this one was not executed"]
        assert await gateway.db.get(b"hot") is None


@pytest.fixture
def all_are_large(monkeypatch):
    monkeypatch.setattr(queues, "PATIENCE_S", 0.001)
    monkeypatch.setattr(keyspace, "PROGRESS_STEPS", 1)


@pytest.mark.usefixtures("all_are_large")
async def test_a_large_write_keeps_its_keys():
    gateway = MemoryGateway()
    async with gateway.db:
        clock, other = ManualClock(), gateway.connect()
        waiter = Session(gateway.commands, gateway.metrics, RequestTimer(clock), share=Share(gateway.resources))
        async with hanging(gateway, "hot"):
            await asyncio.sleep(2 * queues.PATIENCE_S)  # the timer of the batch comes first, and finds it large
            waiting = asyncio.create_task(gateway("INCR hot", "INCR other", session=waiter))
            for _ in range(3):
                clock.advance(1)
                while waiter.timer.left_s() < REQUEST_S:  # the time behind a large write does not count
                    await asyncio.sleep(0)
            assert await gateway("INCR other", session=other) == [1]
        assert await waiting == [1, 2]


@pytest.mark.slow
async def test_a_command_changes_more_elements_than_one_request_up_to_the_limit_of_a_commit(monkeypatch):
    gateway = MemoryGateway()
    async with gateway.db:
        assert await gateway("RPUSH a" + " x" * 10_001) == [10_001]
        monkeypatch.setattr(type(gateway.db), "limits", Limits(commit_keys_max=9000))
        assert "commit_keys_max is 9000, the actual value is 10001" in (await gateway("RENAME a b"))[0]
        assert await gateway("LLEN a", "EXISTS b") == [10_001, 0]
