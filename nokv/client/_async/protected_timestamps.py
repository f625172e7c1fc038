"""Protects the timestamps of long reads from garbage collection.

The safe point of garbage collection lags `gc.lifetime_ms` behind the clock. A snapshot that is open longer
would lose the versions that it reads. So after half of this time the client asks the control plane to hold the safe
point. Most snapshots end earlier and need no hold.

- A client has one named hold, at the lowest timestamp of its open snapshots. The hold is renewed until all of them end.
- An operator may lower `gc.lifetime_ms`. So the client asks for it regularly while a snapshot waits for its hold.
- A snapshot that the program drops without closing it is not protected any more.
- If the client dies, its hold expires.
- A snapshot that could not be protected in time gets SnapshotTooOldError, never wrong data.
"""

import weakref
from typing import Final

import msgspec

from nokv.client._async.request_sender import RequestSender
from nokv.client.connections.async_background import AsyncBackgroundTask
from nokv.client.errors import NokvError
from nokv.client.snapshot_hold import RELEASE_DELAY_S, Reader, SnapshotHold
from nokv.proto.control import HoldSafePointReply
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import Ts

REQUEST_S: Final = 5.0
"""Deadline of one request."""
RETRY_S: Final = 1.0
"""Pause after a failed request."""

_decode: Final = msgspec.msgpack.Decoder(HoldSafePointReply).decode


class ProtectedTimestamps(SnapshotHold):
    """The timestamps that one client reads at."""

    def __init__(self, sender: RequestSender) -> None:
        super().__init__(sender.session, sender.net.now, sender.random)
        self._sender = sender
        sender.net.restart_with(self)
        sender.net.on_close(self._close)
        self._task = AsyncBackgroundTask(sender.net, self._update)

    def protect(self, reader: object, ts: Ts, purpose: str, *, old: bool = False) -> None:
        """Protect a timestamp until `release`, or until `reader` is garbage collected.

        `old` means that the timestamp was not issued just now, so it is protected without the grace period.
        """
        key = id(reader)
        ref = weakref.ref(reader, lambda _: self._readers.pop(key, None))
        self._readers[key] = Reader(ref, ts, self._now(), old, purpose)
        if (old and (ts < self._held or not self._has_fresh_hold())) or not self._task.is_sleeping:
            self._task.wake()

    async def _update(self) -> float | None:
        """Set, renew or release the hold if it is time. Returns when to check again (seconds), None: nothing is
        open."""
        readers = list(self._readers.copy().values())
        now = self._now()
        if self._closing or not readers:
            if not self._held:
                return None
            if not self._closing and now < self._renew_at:
                return min(RELEASE_DELAY_S, self._renew_at - now)
            await self._hold(Ts(0))
            return None
        if not self._has_fresh_hold() and not self._refused and self._needs_lifetime(readers, now):
            await self._sender.refresh_limits()
            now = self._now()
        if self._refused:
            return None
        lowest, purpose = min((reader.ts, reader.purpose) for reader in readers)
        if wait_s := self._wait_s(readers, lowest, now):
            return wait_s
        return RETRY_S if not await self._hold(lowest, purpose) else max(RETRY_S, self._renew_at - self._now())

    async def _hold(self, ts: Ts, purpose: str = "") -> bool:
        """Hold the safe point at `ts`; 0 releases it. Returns whether that succeeded."""
        request = self._request(ts, purpose)
        ctx = self._sender.context("hold", REQUEST_S)
        try:
            await self._sender.call_control(ctx, Kind.HOLD_SAFE_POINT, encode_body(request), _decode)
        except NokvError as error:
            self._record_failure(ts, error)
            return False
        self._held = ts
        self._renew_at = ctx.started + request.ttl_ms / 3000
        return True

    async def _close(self, _timeout_s: float) -> None:
        """Release the hold with the next update, which the background task makes when the client closes."""
        self._closing = True
