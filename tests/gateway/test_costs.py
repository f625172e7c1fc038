"""A short request takes little memory and does not keep other connections waiting."""

import asyncio
import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from fnmatch import fnmatchcase

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from nokv.client.limits import Limits
from nokv.gateway import execution
from nokv.gateway.fairness import turns as turns_module
from nokv.gateway.patterns import PATTERN_BYTES_MAX, pattern_of
from nokv.gateway.resp import OK
from tests.gateway.memory_gateway import MemoryGateway, serving


@contextmanager
def allocating_at_most(mib: int) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] <= mib << 20
    finally:
        tracemalloc.stop()


@seed(1)
@given(st.lists(st.sampled_from(["a", "b", "*", "?", "[ab]"]), max_size=8), st.lists(st.text("abc", max_size=8)))
def test_a_pattern_matches_the_same_names_as_a_shell_pattern(parts: list[str], names: list[str]) -> None:
    glob = "".join(parts)
    for name in names:
        assert bool(pattern_of(glob.encode()).fullmatch(name.encode())) == fnmatchcase(name, glob)


async def test_a_pattern_with_many_stars_does_not_backtrack() -> None:
    gateway, stars = MemoryGateway(), "*a" * 50 + "*b"
    async with gateway.db:
        await gateway(f"SET {'a' * 400} 1")
        assert await gateway(f"KEYS {stars}", f"SCAN 0 MATCH {stars}", f"KEYS {'a' * 500}") == [[], [b"0", []], []]
        assert await gateway(f"CONFIG GET {'*?' * 12}*!", f"COMMAND LIST FILTERBY PATTERN {stars}") == [{}, []]
        [refused] = await gateway(f"KEYS {'*' * (PATTERN_BYTES_MAX + 1)}")
        assert refused == "ERR the pattern has 16385 bytes, the limit is 16384"


async def test_a_value_that_is_too_large_is_refused_before_it_is_built() -> None:
    gateway = MemoryGateway()
    async with gateway.db:
        with allocating_at_most(4):
            [refused] = await gateway("SETRANGE k 536870900 x")
        assert refused == "ERR the limit redis_value_bytes_max is 17825792, the actual value is 536870901"


@pytest.mark.parametrize(
    ("command", "limit"),
    [
        ("SETRANGE k{} 1000000 x", "commit_bytes_max"),
        ("COPY k k{}", "commit_bytes_max"),
        ("GETRANGE k {} -1", "exec_reply"),
    ],
)
async def test_a_transaction_is_refused_as_soon_as_it_is_too_large(
    command: str, limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(execution, "REPLY_BYTES_MAX", 16 << 20)
    gateway = MemoryGateway()
    async with gateway.db:
        await gateway("SETRANGE k 1000000 x")
        monkeypatch.setattr(type(gateway.db), "limits", Limits(commit_bytes_max=15 << 20))
        with allocating_at_most(24):
            replies = await gateway("MULTI", "SELECT 0", *map(command.format, range(50)), "SELECT 1", "EXEC")
        assert str(replies[-1]).startswith(f"ERR the limit {limit}")
        assert await gateway("DBSIZE") == [1]


async def test_a_large_reply_is_built_while_the_client_reads_it() -> None:
    async with serving() as (port, _metrics):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"SETRANGE k 999999 x\r\n")
        await reader.readline()
        with allocating_at_most(16):
            writer.write(b"MGET" + b" k" * 40 + b"\r\n")
            assert await reader.readline() == b"*40\r\n"
            for _ in range(40):
                assert (await reader.readexactly(1_000_012)).endswith(b"\0x\r\n")
        writer.close()


@pytest.mark.parametrize(
    "lines",
    [
        ["LCS k0 k1"] * 300,
        ["MULTI", *["LCS k0 k1"] * 300, "EXEC"],
        ["COMMAND"] * 300,
        ["KEYS *b"],
        ["CONFIG GET" + " *b" * 300],
    ],
    ids=lambda lines: lines[0][:7],
)
async def test_other_tasks_run_between_the_steps_of_a_long_computation(
    lines: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(turns_module, "SLICE_S", 0)
    monkeypatch.setattr(turns_module, "TURN_S_MAX", 0)
    monkeypatch.setattr(turns_module, "PAUSE_S", 0)
    gateway = MemoryGateway()
    async with gateway.db:
        assert await gateway("MSET" + "".join(f" k{at} 1" for at in range(300))) == [OK]
        task, turns = asyncio.create_task(gateway(*lines)), 0
        while not task.done():
            await asyncio.sleep(0)
            turns += 1
        assert turns >= 300 * (2 if "EXEC" in lines else 1)
