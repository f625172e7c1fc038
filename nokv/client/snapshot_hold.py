"""The open snapshots of a client, and the state of the hold that protects them from garbage collection.
`_async/protected_timestamps.py` explains the rules and sends the requests."""

import weakref
from collections.abc import Callable
from random import Random
from typing import Final, NamedTuple

from nokv.client.base.forks import Forkable
from nokv.client.connections.link import Session
from nokv.client.errors import ACCESS_ERRORS, LimitError, NokvError, SnapshotTooOldError
from nokv.client.routing.retry import txn_log
from nokv.proto.control import HoldSafePointRequest
from nokv.proto.ids import Ts

HOLD_MS_MAX: Final = 86_400_000
"""Longest hold. The settings allow more than a thread can wait."""
RELEASE_DELAY_S: Final = 5.0
"""How long a hold stays after the last snapshot has ended, because the next one often follows soon."""
LIFETIME_CHECK_S: Final = 5.0
"""Time between two requests for `gc.lifetime_ms`, and the age of a snapshot from which they are sent."""


class Reader(NamedTuple):
    """An object that reads at a timestamp, and since when (on the net's clock, in seconds). See `protect` for `old`."""

    ref: "weakref.ref[object]"
    ts: Ts
    since: float
    old: bool
    purpose: str


class SnapshotHold(Forkable):
    """Decides when the hold is due, and records the results of its requests."""

    def __init__(self, session: Session, now: Callable[[], float], random: Random) -> None:
        self._session = session
        self._now = now
        self._random = random
        self.begin_anew()

    def begin_anew(self) -> None:
        """See Forkable. The hold and the snapshots belong to the parent."""
        self._name = ""
        self._readers: dict[int, Reader] = {}
        self._held = Ts(0)
        self._renew_at = 0.0
        self._closing = False
        self._refused = False

    @property
    def grace_s(self) -> float:
        """How long a timestamp is safe without protection: half of `gc.lifetime_ms`."""
        return self._session.limits.gc_lifetime_ms / 2000

    def release(self, reader: object) -> None:
        """`reader` has ended."""
        self._readers.pop(id(reader), None)

    def _has_fresh_hold(self) -> bool:
        """A series of short snapshots neither renews nor releases a hold, so it may have expired."""
        return bool(self._held) and self._now() < self._renew_at

    def _needs_lifetime(self, readers: list[Reader], now: float) -> bool:
        """Whether the oldest reader has been open for long, and relies on `gc.lifetime_ms` alone."""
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
            for key, reader in self._readers.copy().items():
                if reader.ts <= ts:
                    self._readers.pop(key, None)  # its versions may be gone, so there is nothing to protect
            return
        # The control plane may accept a hold later, when other holds have ended or a right has returned.
        may_pass = isinstance(error, (LimitError, *ACCESS_ERRORS))
        self._refused = not (error.retryable or error.outcome == "unknown" or may_pass)
        txn_log.debug("cannot hold the safe point of garbage collection: %s", error)
