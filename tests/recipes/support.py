"""What several tests of recipes need: waits, virtual time, and the writes of programs with the first stored format."""

import asyncio
import selectors
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

import nokv
from nokv.client.expiry_clock import ExpiryClock
from nokv.testing import AsyncMemoryClient

R = TypeVar("R")


async def until(condition: Callable[[], Awaitable[object]]) -> None:
    async with asyncio.timeout(10):
        while not await condition():
            await asyncio.sleep(0.001)


async def keys_of(db: nokv.AsyncClient, prefix: bytes) -> list[bytes]:
    return [key async for key, _ in db.scan(prefix=prefix)]


class _SkippingSelector(selectors.SelectSelector):
    skipped_s = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "all tasks wait for ever"
        self.skipped_s += timeout
        return []


class _VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._skipping = _SkippingSelector()
        super().__init__(self._skipping)

    def time(self) -> float:
        return self._skipping.skipped_s


def in_virtual_time[R](main: Coroutine[Any, Any, R]) -> R:
    """Run a coroutine in a loop that skips the time in which all tasks wait."""
    with asyncio.Runner(loop_factory=_VirtualLoop) as runner:
        return runner.run(main)


def now() -> float:
    return asyncio.get_running_loop().time()


class ClusterLikeClient(AsyncMemoryClient):
    """Knows the oracle's time only as a client of a cluster does."""

    def expiry_clock(self) -> ExpiryClock:
        return ExpiryClock(now, jump_s=3.0)


def take_as_older_version(db: nokv.Client, key: bytes) -> bool:
    """Take a lock, knowing only its key."""
    with db.begin() as tx:
        if tx.exists(key):
            return False
        tx.put(key, b"%d old" % tx.start_ts, ttl=15)
    return True


def claim_as_older_version(db: nokv.Client) -> bytes | None:
    """Claim a job of "queue:", knowing only jobs, claims and attempts."""
    with db.begin() as tx:
        counts = [int(value) for key, value in tx.scan(prefix=b"queue:claim:") if key.count(b":") > 2]
        assert all(counts)
        for key, value in tx.scan(prefix=b"queue:job:"):
            claim = key.replace(b"job:", b"claim:")
            if not tx.exists(claim):
                tx.put(claim, b"%d" % tx.start_ts, ttl=15)
                tx.put(claim + b":attempt", b"%d" % (int(tx.get(claim + b":attempt", b"0")) + 1))
                return value
    return None
