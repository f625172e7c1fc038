"""Protects the timestamps of long reads from garbage collection.

The safe point of garbage collection lags `gc.lifetime_ms` behind the clock. A snapshot that is open longer
would lose the versions that it reads. So after half of this time the client asks the control plane to hold the safe
point. Most snapshots end earlier and need no hold.

- A client has one named hold, at the lowest timestamp of its open snapshots. The hold is renewed until all of them end.
- An operator may lower `gc.lifetime_ms`. A snapshot then needs its hold earlier. So the client reads this setting
  regularly while an open snapshot has no hold yet.
- A snapshot that the program drops without closing it is not protected any more.
- If the client dies, its hold expires.
- A snapshot that could not be protected in time gets SnapshotTooOldError, never wrong data.
"""

import weakref
from typing import Final, NamedTuple

import msgspec

from nokv.client._async.renewals import Renewals
from nokv.client._async.request_sender import RequestSender
from nokv.client.base.forks import Forkable
from nokv.client.errors import ACCESS_ERRORS, LimitError, NokvError, SnapshotTooOldError
from nokv.client.routing.retry import txn_log
from nokv.proto.control import HoldSafePointReply, HoldSafePointRequest
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import Ts

HOLD_MS_MAX: Final = 86_400_000
"""The longest TTL of a hold. Without this limit, the settings could make the pause between two renewals longer than the
longest timeout that a thread can wait for."""
RELEASE_DELAY_S: Final = 5.0
"""How long a hold stays after the last snapshot has ended, because the next snapshot often follows soon."""
LIFETIME_CHECK_S: Final = 5.0
"""Time between two requests for `gc.lifetime_ms`. The requests begin when a snapshot has been open for this long."""
REQUEST_S: Final = 5.0
"""Deadline of one request."""
RETRY_S: Final = 1.0
"""Pause after a failed request."""

_decode: Final = msgspec.msgpack.Decoder(HoldSafePointReply).decode


class Reader(NamedTuple):
    """An object that reads at the timestamp `ts`. `since` is when `protect` was called, in seconds on the client's
    clock. See `protect` for `old`."""

    ref: weakref.ref[object]
    ts: Ts
    since: float
    old: bool
    purpose: str


class ProtectedTimestamps(Forkable):
    """The timestamps that one client reads at."""

    def __init__(self, sender: RequestSender) -> None:
        self._sender = sender
        self._session = sender.session
        self._now = sender.net.now
        self._random = sender.random
        self.begin_anew()
        sender.net.restart_with(self)
        sender.net.on_close(self._close)
        self._readers: Renewals[int, Reader] = Renewals(sender.net, self._update)

    def begin_anew(self) -> None:
        """See Forkable. Forget the hold, which the parent process renews and releases."""
        self._name = ""
        self._held = Ts(0)
        self._renew_at = 0.0
        self._closing = False
        self._refused = False

    @property
    def grace_s(self) -> float:
        """How long a timestamp is safe without protection: half of `gc.lifetime_ms`."""
        return self._session.limits.gc_lifetime_ms / 2000

    def protect(self, reader: object, ts: Ts, purpose: str, *, old: bool = False) -> None:
        """Protect a timestamp until `release`, or until `reader` is garbage collected.

        `old` means that the timestamp was not issued just now, so it is protected without the grace period.
        """
        key = id(reader)
        ref = weakref.ref(reader, lambda _: self._readers.remove(key))
        self._readers.add(key, Reader(ref, ts, self._now(), old, purpose))
        if old and self._readers.is_sleeping and (ts < self._held or not self._has_fresh_hold()):
            self._readers.wake()

    def release(self, reader: object) -> None:
        """Stop protecting the timestamp of `reader`."""
        self._readers.remove(id(reader))

    async def _update(self) -> float | None:
        """Set, renew or release the hold if it is time. Returns the seconds until the next check, or None if no
        further check is needed."""
        readers = list(self._readers.states.copy().values())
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

    def _has_fresh_hold(self) -> bool:
        """Whether a hold exists and needs no renewal yet.

        `_held` may still be set after the hold has expired. Short snapshots do not renew the hold, so it can expire
        while the program opens one short snapshot after another.
        """
        return bool(self._held) and self._now() < self._renew_at

    def _needs_lifetime(self, readers: list[Reader], now: float) -> bool:
        """Whether the client must ask for `gc.lifetime_ms` again. This is the case if the oldest reader has been open
        for LIFETIME_CHECK_S but is still within `grace_s`, so that a lowered setting could endanger it."""
        age_s = now - min(reader.since for reader in readers)
        return LIFETIME_CHECK_S <= age_s < self.grace_s

    def _wait_s(self, readers: list[Reader], lowest: Ts, now: float) -> float:
        """The time until the next check, or 0 if a hold at `lowest` is due."""
        due = min(reader.since + (0.0 if reader.old else self.grace_s) for reader in readers)
        if self._held and lowest >= self._held:
            due = max(due, self._renew_at)
        if now >= due:
            return 0.0
        return max(0.001, due - now if self._has_fresh_hold() else min(due - now, LIFETIME_CHECK_S))

    def _request(self, ts: Ts, purpose: str) -> HoldSafePointRequest:
        self._name = self._name or f"client-{self._random.getrandbits(64):016x}"
        limits = self._session.limits
        ttl_ms = min(limits.gc_lifetime_ms, limits.gc_hold_ttl_ms_max, HOLD_MS_MAX)
        return HoldSafePointRequest(self._name, ts, ttl_ms, purpose)

    def _record_failure(self, ts: Ts, error: NokvError) -> None:
        if isinstance(error, SnapshotTooOldError):
            for key, reader in self._readers.states.copy().items():
                if reader.ts <= ts:
                    self._readers.remove(key)  # its versions may be gone, so there is nothing to protect
            return
        # The control plane may accept a hold later, when other holds have ended or the user has its permissions again.
        # So these errors do not end the attempts.
        may_pass = isinstance(error, (LimitError, *ACCESS_ERRORS))
        self._refused = not (error.retryable or error.outcome == "unknown" or may_pass)
        txn_log.debug("cannot hold the safe point of garbage collection: %s", error)
