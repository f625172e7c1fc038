"""Limits the commands that use one key together. Transactions that read the same key run one after the other.

A transaction locks the keys that it has read and runs again after a conflict. If many transactions read one busy key,
only one commits at a time, and the last transactions would time out. A transaction queues for its keys in sorted order,
which prevents deadlocks. The queues only improve speed. After a timeout, a transaction stops waiting and runs anyway. A
transaction with a single key waits until its deadline, because it could not read the key earlier without the queue
either. Transactions of other gateways and of NoKV clients do not take part and may still conflict.
"""

import asyncio
from collections.abc import AsyncIterator, Collection
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Final, Generic, TypeAlias, TypeVar
from weakref import WeakValueDictionary

PATIENCE_S: Final = 2.0
"""Maximum time for which a transaction with several keys waits. The preceding transaction may hang because the region
of another key does not respond."""

Lane: TypeAlias = tuple[str, bool, bool, bytes]
"""The commands of one kind on one key: user, whether they only read, whether they have one key, and the key."""
K = TypeVar("K", bytes, Lane)


class KeyQueues(Generic[K]):
    """Lets `width` commands use each key at a time. The class is for one event loop only."""

    def __init__(self, width: int = 1) -> None:
        self._width: Final = width
        self._locks: Final[WeakValueDictionary[K, asyncio.Semaphore]] = WeakValueDictionary()
        """Key -> its lock. Only keys that a transaction uses or waits for are listed."""

    @asynccontextmanager
    async def at(self, keys: Collection[K], left_s: float) -> AsyncIterator[bool]:
        """Reserve these keys for the `with` block. Wait until each key has a free place, but at most `left_s`
        seconds. Yields whether all keys are reserved."""
        patience_s = left_s if len(keys) == 1 else min(left_s, PATIENCE_S)
        async with AsyncExitStack() as taken:
            is_reserved = False
            with suppress(TimeoutError):
                async with asyncio.timeout(patience_s):
                    for key in sorted(keys):
                        await taken.enter_async_context(self._locks.setdefault(key, asyncio.Semaphore(self._width)))
                    is_reserved = True
            yield is_reserved
