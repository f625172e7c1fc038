"""How a lease is stored, and how long its owners may rely on it. `_async/leases/lease.py` explains leases."""

import math
import os
from collections.abc import Iterable
from typing import Final, NamedTuple

from nokv.client.expiry_clock import ExpiryClock
from nokv.client.limits import Duration, checked_seconds, checked_ttl
from nokv.client.results import KV
from nokv.client.transactions.txn_content import AnyTxn
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import Mutation, MutationOp

TTL_S: Final = 15.0
"""Default duration of a lease."""
RENEWALS: Final = 3
"""Renewals per TTL."""
SAFE_PART: Final = 0.8
OVERDUE_PART: Final = 0.45
"""The fraction of the TTL after which another registration takes over an entry. The last writer renews the entry after
a third of the TTL. The other registrations read it at the same interval, so they take over before SAFE_PART has passed.
"""
ROUNDING_S: Final = 0.002
"""The oracle rounds its clock and its windows to milliseconds."""


class Terms(NamedTuple):
    """A lease as it is stored. Each owner must use a different value and a different marker."""

    key: bytes
    value: bytes
    ttl: float
    marker: bytes = b""
    """The key of the marker, if the lease needs one."""
    marker_ttl: float = 0.0
    companion: bytes = b""
    """An empty key that exists exactly as long as the value, if the lease needs one. All owners use the same key."""

    @property
    def marker_value(self) -> bytes:
        """For how many milliseconds the owner considers the lease valid."""
        return b"%d" % math.ceil(SAFE_PART * self.ttl * 1000)

    def exclusive(self, marker: bytes, jump_s: float) -> Terms:
        """These terms with a marker added, unless the TTL is long enough to cover a jump of the oracle's clock by
        `jump_s`."""
        marker_ttl = SAFE_PART * self.ttl + jump_s
        return self._replace(marker=marker, marker_ttl=marker_ttl) if marker_ttl > self.ttl else self

    def puts(self) -> list[Mutation]:
        """The mutations that store the lease with a full TTL."""
        puts = [Mutation(MutationOp.PUT, self.key, self.value, checked_ttl(self.ttl))]
        if self.marker:
            puts.append(Mutation(MutationOp.PUT, self.marker, self.marker_value, checked_ttl(self.marker_ttl)))
        if self.companion:
            puts.append(Mutation(MutationOp.PUT, self.companion, b"", checked_ttl(self.ttl)))
        return puts

    def removal(self) -> list[Mutation]:
        """The mutations that remove a lease that exists."""
        return [Mutation(MutationOp.DELETE, key) for key in (self.key, self.marker, self.companion) if key]


class Written(NamedTuple):
    """When a transaction has committed."""

    since: float
    """A time just before the transaction began, on the expiry clock."""
    ts: float
    """The commit timestamp, or infinity if it is unknown."""


class Renewer:
    """Decides which of several registrations with the same key and value renews and removes the entry. The value
    belongs to the program and cannot name an owner, so the commit timestamp of the entry identifies its last writer.

    The last writer renews and removes the entry. The others only read it, and take over when a renewal is overdue.
    """

    def __init__(self, written_ts: float) -> None:
        """The registration has written the entry at `written_ts`."""
        self._own_ts = written_ts
        self.last: AnyTxn | None = None
        """The last renewal. It may not have committed."""

    def is_foreign(self, ts: int | None) -> bool:
        """Whether the entry exists and another registration has written it last.

        `ts` is the commit timestamp of the entry's current value (`tx.written_at`), or None if the entry does not
        exist. While the outcome of this registration's last renewal is open or unknown, any write after the start of
        that renewal counts as this registration's own.
        """
        if not ts or ts == self._own_ts:
            return False
        last = self.last
        if last is None:
            return True
        may_commit = last.outcome in ("open", "unknown") and ts > last.start_ts
        if may_commit or ts == last.commit_ts:
            self._own_ts = ts
        return ts != self._own_ts


class Predecessors:
    """Tells a new owner how long the owners of expired leases may still consider them valid."""

    def __init__(self, clock: ExpiryClock) -> None:
        self._now = clock.now
        self._seen: dict[bytes, tuple[int, float]] = {}
        """For each marker, its expiry and the time at which this expiry was first read. The renewal that wrote the
        marker began before that time."""

    def wait_s(self, markers: Iterable[KV], read_ts: int) -> float:
        """The seconds to wait for markers that were just read at `read_ts`. Returns 0 if no earlier owner can still
        rely on its lease."""
        now = self._now()
        wait_s = 0.0
        for marker in markers:
            if marker.key not in self._seen or self._seen[marker.key][0] != marker.expire_ms:
                self._seen[marker.key] = marker.expire_ms, now
            valid_s = self._seen[marker.key][1] + int(marker.value) / 1000 - now
            wait_s = max(wait_s, min(valid_s, seconds_until(marker.expire_ms, read_ts)))
        return wait_s


def new_token() -> int:
    """A number that tells the lease of one owner from all others."""
    return int.from_bytes(os.urandom(8))


def seconds_until(expire_ms: int, ts: int) -> float:
    """The seconds from a timestamp to a time of the oracle."""
    return (expire_ms - physical_ms(Ts(ts))) / 1000


def checked_lease_ttl(ttl: Duration) -> float:
    """The duration of a lease in seconds.

    Raises:
        TypeError: not a duration.
        UsageError: not above 0.
    """
    seconds = checked_seconds("a ttl", ttl)
    checked_ttl(seconds)
    return seconds
