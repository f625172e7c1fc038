"""A full quota and a full disk refuse the commands that add data, and accept the work of consumers."""

import asyncio
import re

import pytest

from nokv.access.draining import Purpose
from nokv.gateway.batching import queues, transactions
from nokv.gateway.execution import Commands
from nokv.gateway.resp import ErrorReply
from nokv.gateway.types import lists
from tests.client.fakes.full_store import FULL_DISK, FULL_QUOTA
from tests.gateway.memory_gateway import MemoryGateway, answers
from tests.gateway.security.policies import codes

DATA = "RPUSH l a b c d e", "SADD s a b c d", "XADD x 1 f v", "XGROUP CREATE x g 0"


@pytest.fixture(params=[FULL_QUOTA, FULL_DISK], ids=["quota", "disk"])
async def full(request, monkeypatch):
    monkeypatch.setattr(transactions, "DISK_WAIT_S", 0)
    gateway = MemoryGateway(regions=1)
    gateway.store.split(b"m")
    async with gateway.db:
        await gateway(*DATA)
        gateway.store.refusal = request.param
        yield gateway


@pytest.mark.parametrize(
    "lines",
    [
        "SREM s a; SPOP s; SMOVE s t b; LREM l 1 c; BRPOP l 1; DEL l",
        "LMOVE l k LEFT RIGHT; BRPOPLPUSH l other-region 1",
        "XREADGROUP GROUP g c STREAMS x >; XCLAIM x g d 0 1; XACK x g 1; XDEL x 1",
        "MULTI; RPUSH done a; LREM l 1 a; EXEC",
        "MULTI; ZADD unacked_index 1 t; HSET unacked t m; EXEC; SETEX celery-task-meta-1 9 r; PUBLISH c r",
        "SADD _kombu.binding.e q; ZADD _kombu.deadlines 1 e; SET unacked_mutex t NX",
        "HSET rq:job:1 status started; ZADD rq:wip:default 1 1; EXPIRE rq:job:1 9",
    ],
)
async def test_the_work_of_consumers_continues(full, lines):
    replies = [reply for line in lines.split("; ") for reply in await full(line)]
    assert not [reply for reply in replies if isinstance(reply, ErrorReply)]


@pytest.mark.parametrize(
    "lines", ["SET k v", "LPUSH celery m", "XADD x 2 f v", "MULTI; HSET rq:job:1 a b; RPUSH rq:queue:q 1; EXEC"]
)
async def test_new_data_is_refused(full, lines):
    assert codes(await full(*lines.split("; ")))[-1] == "OOM"


async def test_the_keys_of_workers_are_a_setting(full):
    session = full.connect(Commands(full.db, full.metrics, lambda: 0, worker_keys=re.compile(rb"arq:result:")))
    script = "EVAL \"return redis.call('SET', 'arq:result:2', 'r')\" 0"
    for line in ("SET arq:result:1 r", script):
        assert await full(line, session=session) == ["OK"]
    for line in ("SET arq:job:1 j", "SET celery-task-meta-1 r"):
        assert codes(await full(line, session=session)) == ["OOM"]


async def test_each_command_of_a_pipeline_or_a_batch_is_judged_by_itself(full):
    lines = ["LMOVE l k LEFT LEFT", "RPUSH l z"] * 2
    assert codes(await full(*lines)) == [b"a", "OOM", b"b", "OOM"]
    replies = await asyncio.gather(*(full(line, session=full.connect()) for line in lines))
    assert codes([reply for [reply] in replies]) == [b"c", "OOM", b"d", "OOM"]


async def test_a_script_may_add_data_after_it_has_taken_elements(full):
    scripts = [b"return redis.call('RPUSH', 'k', %s)" % value for value in (b"redis.call('LPOP', 'l')", b"1")]
    replies = [(await answers(full.session, [[b"EVAL", script, b"0"]]))[0] for script in scripts]
    assert codes(replies) == [1, "OOM"]


async def test_pops_continue_beyond_the_reserve(full):
    full.store.accepted = Purpose.REMOVES
    assert codes(await full("LMOVE l other-region LEFT LEFT", "LPOP l")) == ["OOM", b"a"]


async def fill_reserve_after(full, *lines):
    refusal, full.store.refusal = full.store.refusal, None
    await full(*lines)
    full.store.refusal, full.store.accepted = refusal, Purpose.REMOVES


@pytest.mark.parametrize("line", ["ZREMRANGEBYSCORE z 0 297", "ZPOPMIN z 298"])
async def test_most_of_a_sorted_set_is_removed_beyond_the_reserve(full, line):
    await fill_reserve_after(full, "ZADD z " + " ".join(f"{at} {at}" for at in range(300)))
    await full(line)
    assert await full("ZRANGE z 0 -1", "ZRANK z 299") == [[b"298", b"299"], 1]


async def test_a_list_with_the_largest_metadata_is_popped_beyond_the_reserve(full):
    name = "n" * 8192
    await fill_reserve_after(full, f"RPUSH {name}" + " a b" * lists.RUNS_MAX, f"LREM {name} 0 b")
    assert await full(f"LPOP {name}", f"LTRIM {name} 1 -1", f"LLEN {name}") == [b"a", "OK", lists.RUNS_MAX - 2]


async def test_a_push_waits_for_a_node_with_space_and_delays_no_pop():
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway("RPUSH l a b")
        gateway.store.refusal = FULL_DISK
        push = asyncio.create_task(gateway("RPUSH l c", session=gateway.connect()))
        assert await gateway("LPOP l") + await gateway("LPOP l") == [b"a", b"b"]
        assert not push.done()
        gateway.store.refusal = None
        assert await push == [1]


async def record_task_beyond_the_reserve(full, monkeypatch):
    """Start the block that Celery sends after a pop. Returns its task after several refusals."""
    monkeypatch.setattr(queues, "DISK_RETRY_S", 0)
    full.store.accepted = Purpose.REMOVES
    record = asyncio.create_task(full("MULTI", "ZADD unacked_index 1 t", "HSET unacked t m", "EXEC"))
    for _ in range(5):
        assert codes(await full("SET unacked_mutex t", "HLEN unacked", session=full.connect())) == ["OOM", 0]
    return record


@pytest.mark.slow
async def test_the_record_of_a_popped_task_waits_for_the_reserve(full, monkeypatch):
    record = await record_task_beyond_the_reserve(full, monkeypatch)
    full.store.accepted = Purpose.DRAINS
    assert (await record)[-1] == [1, 1]


async def test_the_record_of_a_popped_task_stops_waiting_when_its_client_disconnects(full, monkeypatch):
    record = await record_task_beyond_the_reserve(full, monkeypatch)
    full.session.presence.closed()
    with pytest.raises(ConnectionError):
        await record
