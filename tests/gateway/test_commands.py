"""Commands on a store in memory that keeps the rules of nodes. test_replies.py compares their replies with Redis."""

import asyncio
from random import Random

import pytest

import nokv
from nokv.client.hooks import Hooks
from nokv.gateway.clients.pipeline import can_repeat
from nokv.gateway.command_info import COMMAND_INFO
from nokv.gateway.commands.table import COMMANDS
from nokv.gateway.execution import Commands
from nokv.gateway.lua.cache import Script
from nokv.gateway.metrics import GatewayMetrics
from nokv.gateway.outcomes import error_reply
from nokv.gateway.request_timer import RequestTimer
from nokv.gateway.resp import OK, ClusterError, Reply
from nokv.gateway.session import Session
from tests.gateway.memory_gateway import MemoryGateway, answers


def test_every_command_is_described_to_clients() -> None:
    assert COMMANDS.keys() <= COMMAND_INFO.keys()


@pytest.mark.parametrize("words", ["maxmemory 1", "notify-keyspace-events KEA", "list-compress-depth x", "nonsense 1"])
async def test_config_set_refuses_a_change_that_programs_would_rely_on(words: str) -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        [reply] = await gateway(f"CONFIG SET timeout 0 {words}")
    assert str(reply).endswith(f"cannot set '{words.split()[0]}'")


async def test_info_counts_the_loaded_scripts() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        gateway.commands.services.scripts.add(gateway.session.login.name, Script(b"return 1"))
        assert "number_of_cached_scripts:1" in str(await gateway("INFO memory"))


# ---- expiry ---------------------------------------------------------------------------------------------------------


async def test_keys_expire_to_the_millisecond() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway("SET a 1 PX 500", "SET b 1 PX 500", "SET c 1 PX 500", "INCR b", "SET c 2")
        assert await gateway("PTTL a", "PTTL b", "TTL c") == [500, 500, -1]
        gateway.clock.advance(0.499)
        assert await gateway("MGET a b c") == [[b"1", b"2", b"2"]]
        gateway.clock.advance(0.001)
        assert await gateway("MGET a b c", "EXISTS a", "TTL a") == [[None, None, b"2"], 0, -2]


@pytest.mark.parametrize("command", ["SET a 2 KEEPTTL", "INCRBYFLOAT a 1", "SETRANGE a 0 2", "APPEND a 2", "INCR a"])
async def test_a_change_keeps_the_expiry(command: str) -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway("SET a 1 PX 60000")
        gateway.clock.advance(10)
        await gateway(command)
        assert await gateway("PTTL a") == [50_000]


async def test_expiry_times_since_1970_use_the_wall_clock() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        now = int(gateway.clock())
        await gateway(f"SET a 1 EXAT {now + 10}", "SET b 1", f"EXPIREAT b {now + 20}", "SET c 1")
        await gateway(f"GETEX c PXAT {now * 1000 + 5}")
        assert await gateway("PTTL a", "PTTL b", "PTTL c") == [10_000, 20_000, 5]
        assert await gateway("EXPIRETIME a", "PEXPIRETIME b") == [now + 10, (now + 20) * 1000]


@pytest.mark.parametrize("command", ["SET a 1 PXAT {}", "PEXPIREAT a {}", "GETEX a PXAT {}"])
async def test_an_expiry_time_is_exact_although_time_passes_before_the_commit(command: str) -> None:
    class SlowReads(Hooks):
        def end(self, operation: str, elapsed_s: float, error: BaseException | None, trace: str) -> None:
            gateway.clock.advance(0.003)

    gateway = MemoryGateway(SlowReads())
    async with gateway.db:
        end_ms = int(gateway.clock() + 100) * 1000
        await gateway("SET a 0", command.format(end_ms), "RENAME a b", "SETRANGE b 0 2")
        assert await gateway("PEXPIRETIME b") == [end_ms]


async def test_expiry_times_refer_to_the_wall_clock_if_the_oracle_is_far_ahead() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        now = int(gateway.clock()) - 86_400
        commands = Commands(gateway.db, gateway.metrics, lambda: now * 1000)
        session = Session(commands, gateway.metrics, RequestTimer(lambda: 0.0))
        assert await gateway(f"SET a 1 EXAT {now + 9}", "TTL a", "EXPIRETIME a", session=session) == [OK, 9, now + 9]


async def test_incrbyfloat_accepts_large_numbers() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        assert await gateway("INCRBYFLOAT a 1e50", "INCRBYFLOAT a 0.5") == [b"%d" % 10**50, b"%d.5" % 10**50]


# ---- pipelines ------------------------------------------------------------------------------------------------------


async def test_pipelined_requests_take_effect_in_their_order() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        replies = await gateway(
            "SET a 1", "SET b 1", "SET a 2", "GET a", "INCR a", "GET a", "DEL a", "GET a", "SET a 5"
        )
        assert replies == ["OK", "OK", "OK", b"2", 3, b"3", 1, None, "OK"]
        assert await gateway("GET a") == [b"5"]
        assert gateway.metrics.commands == {"set": 4, "get": 4, "incr": 1, "del": 1}


async def test_consecutive_reads_see_one_snapshot() -> None:
    """A key that the first read finds is not missing for the second one, however far a concurrent write has come."""
    gateway = MemoryGateway()

    async def read_after(turns: int) -> list[Reply]:
        for _ in range(turns):
            await asyncio.sleep(0)
        return await gateway(f"EXISTS k{turns}", f"GET k{turns}", session=gateway.connect())

    async with gateway.db:
        for turns in range(10):
            _, replies = await asyncio.gather(gateway(f"SET k{turns} v"), read_after(turns))
            assert replies in ([0, None], [1, b"v"])


async def test_an_invalid_read_does_not_affect_the_reads_beside_it() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway("SET a 1")
        replies = await gateway("GET a", f"GET {'k' * 9000}", "EXISTS a")
        assert replies == [b"1", "ERR the limit redis_key_bytes_max is 8200, the actual value is 9000", 1]
        assert gateway.metrics.errors == 1


async def test_pipelined_sets_with_a_ttl_take_effect_together() -> None:
    """Caches are filled in this way, and each SET alone would take a round trip."""
    commits: list[int] = []

    class Commits(Hooks):
        def start(self, operation: str) -> None:
            if operation in ("put", "commit"):
                commits.append(1)

    gateway = MemoryGateway(Commits())
    async with gateway.db:
        lines = "SET a 1 EX 10", "SETEX b 20 2", "SET c 3", "PSETEX a 5000 4", "SET d 5 px 7"
        assert await gateway(*lines) == [OK] * 5
        assert len(commits) == 1
        assert await gateway("MGET a b c d") == [[b"4", b"2", b"3", b"5"]]
        assert await gateway("PTTL a", "PTTL b", "PTTL c", "PTTL d") == [5000, 20_000, -1, 7]
        invalid = "ERR invalid expire time in 'set' command"
        assert await gateway("SET a 6 EX 10", "SET b 6 EX 0", "GET a", "GET b") == [OK, invalid, b"6", b"2"]


@pytest.mark.parametrize("keys", ["a", "amz"])
async def test_pipelined_increments_take_one_write_and_keep_the_expiry(keys: str) -> None:
    writes: list[str] = []

    class Writes(Hooks):
        def start(self, operation: str) -> None:
            if operation in ("add", "commit"):
                writes.append(operation)

    gateway = MemoryGateway(Writes())
    async with gateway.db:
        await gateway("SET a 0 PX 5000")
        writes.clear()
        replies = await gateway(*(f"INCRBY {key} 2" for _ in range(30) for key in keys))
        assert replies == [number for number in range(2, 62, 2) for _key in keys]
        assert (writes, gateway.metrics.commands["incrby"]) == (["commit"], len(replies))
        assert await gateway("GET a", "PTTL a") == [b"60", 5000]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
async def test_pipelined_increments_get_the_same_replies_as_single_ones(seed: int) -> None:
    random = Random(seed)
    numbers = [1, 1, 1, 0, 7, -3, 2**63 - 1, -(2**63), "x"]
    together, alone = MemoryGateway(), MemoryGateway()
    async with together.db, alone.db:
        for gateway in (together, alone):
            await gateway(f"MSET text x high {2**63 - 3}")
        for _ in range(15):
            keys = random.sample(["a", "z", "high", "text", "k" * 500, "k" * 9000], random.choice([1, 1, 2, 3]))
            name, choices = random.choice(["INCRBY", "DECRBY"]), numbers[: random.randint(3, len(numbers))]
            lines = [f"{name} {random.choice(keys)} {random.choice(choices)}" for _ in range(5)] + ["MGET a z high"]
            assert await together(*lines) == [reply for line in lines for reply in await alone(line)]
        assert together.metrics.commands == alone.metrics.commands
        assert together.metrics.errors == alone.metrics.errors


async def test_parallel_pipelines_count_each_increment_once() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        pipelines = [["INCR a", "INCR z"] * 4, ["INCR a"] * 8, ["INCR z", "INCR a"]] * 8
        results = await asyncio.gather(*(gateway(*lines, session=gateway.connect()) for lines in pipelines))
        sums = [
            [reply for line, reply in zip(lines, replies, strict=True) if line == "INCR a"]
            for lines, replies in zip(pipelines, results, strict=True)
        ]
        assert all(found == sorted(found) for found in sums)
        assert sorted(number for found in sums for number in found) == list(range(1, 105))


async def test_an_invalid_set_does_not_affect_the_sets_beside_it() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        replies = await gateway("SET a 1", f"SET {'k' * 9000} 1", "SET b 1")
        assert [replies[0], replies[2]] == [OK, OK]
        assert replies[1] == "ERR the limit redis_key_bytes_max is 8200, the actual value is 9000"
        assert await gateway("MGET a b") == [[b"1", b"1"]]


# ---- concurrency ----------------------------------------------------------------------------------------------------


async def test_parallel_counters_lose_nothing() -> None:
    gateway = MemoryGateway()
    async with gateway.db:

        async def count() -> None:
            session = gateway.connect()
            for _ in range(100):
                await gateway("INCR n", session=session)

        await asyncio.gather(*(count() for _ in range(32)))
        assert await gateway("GET n") == [b"3200"]


@pytest.mark.parametrize("command", ["SET lock 1 NX", "SETNX lock 1", "SET lock 1 NX GET", "MSETNX lock 1 other 1"])
async def test_only_one_client_sets_a_missing_key(command: str) -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        await asyncio.gather(*(gateway(command, session=gateway.connect()) for _ in range(20)))
        replies = await asyncio.gather(*(gateway("GETDEL lock", session=gateway.connect()) for _ in range(20)))
        assert sorted(replies, key=str) == [[None]] * 19 + [[b"1"]]


# ---- all keys -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("options", ["", "COUNT 7", "COUNT 1000", "MATCH k* COUNT 3", "MATCH k1*"])
async def test_scan_returns_each_key_once(options: str) -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        names = sorted(b"k%d" % at for at in range(100))
        await gateway("MSET " + " ".join(f"{name.decode()} 1" for name in names), "SET other 1")
        cursor, found = b"0", []
        while True:
            [reply] = await gateway(f"SCAN {cursor.decode()} {options}")
            assert isinstance(reply, list)
            cursor = reply[0]
            found += reply[1]
            if cursor == b"0":
                break
        expected = [name for name in [*names, b"other"] if "MATCH" not in options or name[:1] == b"k"]
        assert found == [name for name in expected if "k1" not in options or name[:2] == b"k1"]


async def test_databases_do_not_see_the_keys_of_each_other() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        assert await gateway("SET a 0", "SELECT 1", "SET a 1", "SET b 1", "DBSIZE") == [OK, OK, OK, OK, 2]
        assert await gateway("SELECT 2", "KEYS *", "SELECT 0", "KEYS *", "FLUSHDB") == [OK, [], OK, [b"a"], OK]
        assert await gateway("DBSIZE", "SELECT 1", "MGET a b") == [0, OK, [b"1", b"1"]]
        assert await gateway("FLUSHALL", "DBSIZE") == [OK, 0]


# ---- failures of the cluster ----------------------------------------------------------------------------------------


def failure(error: nokv.NokvError, *, outcome: str = "not_applied", cause: Exception | None = None) -> nokv.NokvError:
    error.outcome = outcome  # type: ignore[assignment]
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "code", "code_if_repeatable"),
    [
        (failure(nokv.TimeoutError("late")), "TRYAGAIN", "TRYAGAIN"),
        (failure(nokv.BusyError("busy")), "TRYAGAIN", "TRYAGAIN"),
        (failure(nokv.UnavailableError("no leader")), "CLUSTERDOWN", "CLUSTERDOWN"),
        (failure(nokv.TimeoutError("late"), cause=nokv.ConnectError("refused")), "CLUSTERDOWN", "CLUSTERDOWN"),
        (failure(nokv.TimeoutError("late"), cause=nokv.BusyError("full", code="disk_full")), "OOM", "OOM"),
        (failure(nokv.TimeoutError("late"), outcome="unknown"), "ERR", "TRYAGAIN"),
        (failure(nokv.LimitError("value_bytes_max", 1, 2)), "ERR", "ERR"),
    ],
)
def test_only_commands_that_can_be_repeated_get_an_error_code_that_asks_for_it(
    error: nokv.NokvError, code: str, code_if_repeatable: str
) -> None:
    assert error_reply(error).split()[0] == code
    assert error_reply(error, can_repeat=True).split()[0] == code_if_repeatable


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("SET a 1", True),
        ("SET a 1 EX 5", True),
        ("SET a 1 NX", False),
        ("MSET a 1", True),
        ("GET a", True),
        ("INCR a", False),
        ("APPEND a 1", False),
        ("DEL a", False),
    ],
)
def test_a_command_can_be_repeated_if_the_reply_does_not_depend_on_the_first_time(line: str, expected: bool) -> None:
    assert can_repeat(line.encode().split()) is expected


async def test_an_error_says_whether_the_command_may_have_been_applied() -> None:
    class Broken:
        def attempts(self, **_options: object) -> object:
            return self

        async def run_expecting(self, *_arguments: object) -> None:
            raise errors.pop(0)

        async def resolve(self, *_arguments: object, **_options: object) -> None:
            raise nokv.TimeoutError("txn_outcome: no answer within 1.5 s")

    errors = [
        nokv.CommitUnknownError("add: no answer within 3 s", start_ts=1, primary=b"a"),
        nokv.TimeoutError("snapshot: no answer within 3 s"),
    ]
    metrics = GatewayMetrics()
    session = Session(Commands(Broken(), metrics, lambda: 0), metrics, RequestTimer(lambda: 0.0))  # type: ignore[arg-type]
    assert await answers(session, [[b"INCR", b"a"]]) == ["ERR add: no answer within 3 s (it may have been applied)"]
    replies = await answers(session, [[b"GET", b"a"], [b"EXISTS", b"a"]])
    assert replies == [ClusterError("TRYAGAIN snapshot: no answer within 3 s")] * 2
    assert (metrics.commands, metrics.errors) == ({"incr": 1, "get": 1, "exists": 1}, 3)
