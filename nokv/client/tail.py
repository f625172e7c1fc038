"""Reads all commits of the cluster for a continuous backup, with the reader of watches.

An ordinary watch does not suit a backup. A backup needs the expiry time of each value, which a watch does not return.
It needs no events for expired values, for which a watch keeps all expiring keys in memory. A backup also stores the
history to which its position belongs.
"""

import asyncio
import time
from typing import Final

from nokv.client._async.twins.watch_feed import WINDOW_BYTES_MAX
from nokv.client._async.twins.watch_reader import RangeReader, Subject
from nokv.client.errors import NokvError
from nokv.client.key_range import EVERYTHING
from nokv.client.watching.window import Window
from nokv.proto.control import HoldSafePointRequest
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import Ts
lazy from nokv.client._async.client import AsyncClient

PERIOD_S: Final = 0.05
"""Shortest time between two reads. Leaders record only the latest changes, so after a longer pause they would have to
search their stored data for changes."""
IDLE_S: Final = 0.5
"""Longest time between two reads."""


async def history_of(db: AsyncClient) -> tuple[Ts, Ts]:
    """The origin of the cluster's history (see nokv.client.timestamps), and a new timestamp of this history.

    Raises:
        NokvError: the oracle does not answer.
    """
    now = Ts(await db.now())
    return db._watches.parts.oracle.origin, now


class Tail:
    """The commits of the history that began at `origin`. All methods raise NokvError if the cluster fails."""

    def __init__(self, db: AsyncClient, origin: Ts) -> None:
        self._parts: Final = db._watches.parts
        self._reader: Final = RangeReader(self._parts, Subject(EVERYTHING, False, origin))
        self.read_at = 0.0
        """When the last read began, on the monotonic clock."""

    async def read(self, after: Ts) -> Window:
        """Wait up to IDLE_S for a change, and read the commits above `after`.

        Raises:
            SnapshotTooOldError: garbage collection may have removed them.
            HistoryChangedError: `after` is not from the present history of the cluster.
        """
        await asyncio.sleep(self.read_at + PERIOD_S - time.monotonic())
        await self._reader.wait_for_change(after, max(PERIOD_S, self.read_at + IDLE_S - time.monotonic()))
        self.read_at = time.monotonic()
        try:
            return await self._reader.window(after, bytes_max=WINDOW_BYTES_MAX)
        except NokvError:
            # If the history has changed during the read, this raises HistoryChangedError, which explains the failure.
            await self._reader.now(after)
            raise

    async def value(self, key: bytes, ts: Ts) -> bytes | None:
        """The value of a key at a timestamp."""
        return (await self._reader.values([key], ts)).get(key)

    async def hold(self, name: str, ts: Ts, ttl_ms: int) -> None:
        """Keep garbage collection below `ts` for `ttl_ms`, even if this process ends. Replaces the hold of `name`."""
        body = encode_body(HoldSafePointRequest(name, ts, ttl_ms, "continuous backup"))
        await self._parts.sender.call_control(self._reader.context(), Kind.HOLD_SAFE_POINT, body, bytes)

    def close(self) -> None:
        """Cancel the requests that wait for changes."""
        self._reader.stop_waiting()
