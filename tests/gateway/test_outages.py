"""In an outage, the gateway or the library repeats a command, but only if that applies nothing twice."""

import asyncio
from contextlib import closing
from functools import partial

import pytest
import redis
import redis.asyncio
from redis.maint_notifications import MaintNotificationsConfig

import nokv
from nokv.client._async.transactions.commits import Commits
from nokv.gateway import request_timer
from nokv.gateway.batching.transactions import Transactions
from nokv.gateway.clients import presence
from nokv.gateway.clients.stalls import Stalls
from nokv.gateway.security.users import RETRY_S
from nokv.gateway.server import DROPPED
from tests.gateway.memory_gateway import serving

LONG = "n" * 3000
"""Two commands on this key make a long pipeline."""
TIMEOUT_S = 2
FAILURE = nokv.TimeoutError("no answer")
UNKNOWN = nokv.TimeoutError("no answer", outcome="unknown")
IOREDIS = b"CLIENT SETINFO LIB-NAME ioredis\r\n"
ABANDONED = f"-{DROPPED}\r\n".encode()


@pytest.fixture
def failures(monkeypatch):
    """The errors of the next transactions. None lets a transaction run."""
    errors = []
    execute = Transactions.execute

    async def failing(self, jobs):
        if not errors or (error := errors.pop(0)) is None:
            return await execute(self, jobs)
        for job in jobs:
            job.fail(error)
        return []

    monkeypatch.setattr(Transactions, "execute", failing)
    return errors


async def call(db, *lines):
    """The replies to a pipeline of either client of redis-py."""
    pipeline = db.pipeline(transaction=False)
    for line in lines:
        pipeline.execute_command(*line.split())
    return await (asyncio.to_thread(pipeline.execute) if isinstance(db, redis.Redis) else pipeline.execute())


async def after_long_pipeline(failures, errors, lines, *, connect=redis.Redis, **options):
    async with serving(**{"holds_pipelines": True, **options}) as (port, metrics):
        db = connect(port=port, socket_timeout=TIMEOUT_S)
        try:
            await call(db, f"INCR {LONG}", f"INCR {LONG}")
            failures += errors
            return await call(db, *lines)
        finally:
            await (asyncio.to_thread(db.close) if isinstance(db, redis.Redis) else db.aclose())
            assert metrics.accepted == 1


@pytest.mark.parametrize("connect", [redis.Redis, redis.asyncio.Redis], ids=["sync", "asyncio"])
async def test_the_next_pipeline_waits_for_longer_than_the_timeout_of_its_client(failures, connect):
    errors = [FAILURE] * int(1.2 * TIMEOUT_S / RETRY_S)
    assert await after_long_pipeline(failures, errors, ["GET a", "GET b"], connect=connect) == [None, None]


@pytest.mark.parametrize(("lines", "last"), [(["INCR n", "INCR n"], 2), (["PING", "MULTI", "INCR n", "EXEC"], [1])])
async def test_the_gateway_repeats_the_failed_writes_of_the_next_pipeline(failures, lines, last):
    assert (await after_long_pipeline(failures, [FAILURE], lines))[-1] == last


@pytest.mark.parametrize(
    ("errors", "lines"),
    [
        ([UNKNOWN], ["INCR n", "INCR n"]),
        ([UNKNOWN], ["GET n", "SET n 1"]),
        ([None, FAILURE], ["INCR n", "PING", "INCR n"]),
    ],
)
async def test_the_next_pipeline_fails_once_it_may_have_committed(failures, errors, lines):
    with pytest.raises(redis.ResponseError, match="may have been applied"):
        await after_long_pipeline(failures, errors, lines)


@pytest.mark.parametrize(
    "options",
    [
        {"fails_fast": True},
        {"connect": partial(redis.Redis, protocol=2)},
        {"connect": partial(redis.Redis, driver_info=redis.DriverInfo(lib_version="8.1.0"))},
        {"connect": partial(redis.Redis, maint_notifications_config=MaintNotificationsConfig(enabled=False))},
    ],
    ids=["fail fast", "protocol 2", "recursive parser", "no notices"],
)
async def test_the_next_pipeline_is_refused_if_its_client_could_time_out(failures, options):
    with pytest.raises(redis.ResponseError, match="do not repeat"):
        await after_long_pipeline(failures, [FAILURE], ["INCR n", "INCR n"], **options)


async def test_by_default_the_next_pipeline_fails_at_once(failures):
    async with serving() as (port, _metrics):
        with redis.Redis(port=port) as db:
            await call(db, f"INCR {LONG}", f"INCR {LONG}")
            failures.append(FAILURE)
            with pytest.raises(redis.ResponseError, match="do not repeat"):
                await call(db, "GET a", "GET b")


async def test_the_wait_of_the_next_pipeline_is_limited(failures, monkeypatch):
    monkeypatch.setattr(request_timer, "QUEUE_REQUEST_S", 0)
    with pytest.raises(redis.ResponseError, match="do not repeat"):
        await after_long_pipeline(failures, [FAILURE] * 100, ["INCR n", "INCR n"])


@pytest.mark.pure_python
@pytest.mark.parametrize(
    ("earlier", "errors", "is_sent", "expected"),
    [
        (IOREDIS + b"INCR a\r\n", [], False, b""),
        (b"INCR a\r\n", [FAILURE], False, b""),
        (IOREDIS, [], True, ABANDONED),
        (b"INCR a\r\n", [FAILURE], True, ABANDONED),
        (f"INCR {LONG}\r\n".encode() * 2, [], False, ABANDONED),
        (b"INCR a\r\nPING\r\nINCR a\r\n", [None, FAILURE], False, ABANDONED),
    ],
    ids=["ioredis", "invited", "ioredis, sent", "invited, sent", "long pipeline", "refused pipeline"],
)
async def test_a_client_that_reconnects_may_repeat_only_a_command_that_was_not_sent_for_commit(
    failures, monkeypatch, earlier, errors, is_sent, expected
):
    commit = Commits.commit

    async def hanging(*args, **kwargs):
        if is_sent:
            await commit(*args, **kwargs)
        writer.write_eof()
        await asyncio.Future()

    monkeypatch.setattr(Stalls, "may_have_delayed", lambda *_: True)
    monkeypatch.setattr(presence, "AT_ONCE_S", -1)
    failures += errors
    async with serving() as (port, _metrics):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(earlier)
        for _ in earlier.splitlines():
            await reader.readline()

        with closing(writer), monkeypatch.context() as outage:
            outage.setattr(Commits, "commit", hanging)
            writer.write(b"INCR n\r\n")
            assert await reader.read() == expected

        with redis.Redis(port=port) as db:
            assert await call(db, "EXISTS n") == [is_sent]
