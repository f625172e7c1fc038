"""The safe point: a timestamp below which no client reads, so that old versions below it can be collected.

Vocabulary
----------
safe point  Regions refuse reads and new transactions below the safe point.
holder      A client that still needs to read old versions, for a long snapshot or a backup. A holder holds a timestamp
            for a limited time, and can renew this hold.
cleared     A region is cleared up to T if it has no lock that can commit below T, and will never accept such a lock.
collection  Regions delete the versions that are invisible for reads at the collection's timestamp and above.

Why there are two timestamps
----------------------------
The commit record of a primary key can be the only proof that a lock in another region belongs to a committed
transaction. So commit records may be deleted only when no region has such an old lock any more. Group 0 therefore takes
two steps, each with an entry of its log:

1. The safe point rises. The leader of each region adopts it, resolves the older locks and then reports the region as
   cleared.
2. When all regions of the directory are cleared, the collection's timestamp rises, and the regions collect.

A report counts only for the epoch that is in the directory: after a merge, the merged region must report again. A
report stays valid when the leader of the region changes.

Invariants
----------
- Neither timestamp decreases, and the collection's timestamp is never above the safe point.
- The safe point does not pass a hold before the hold has expired on the oracle's clock. A hold below the safe point is
  refused, so an accepted hold is reliable until it expires.
- Log entries determine both timestamps and all holds, so they are the same on all replicas and survive changes of group
  0's leader.

`nokv.workers.gc` has the code that runs in each region.
"""

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec import Struct

from nokv.control.replicated.directory import Directory
from nokv.control.stores.change_detector import ChangeDetector
from nokv.proto.control import AdvanceCollection, AdvanceSafePoint, HoldSafePoint, HoldSafePointReply, RegionRoute
from nokv.proto.errors import InvalidArgument, LimitExceeded, SnapshotTooOld
from nokv.proto.ids import LATEST, RegionId, Ts, ts_of
from nokv.proto.region import RegionEpoch
from nokv.proto.stats import Hold

HOLDERS_MAX: Final = 1024
"""Maximum number of holders. Each renewal writes all holders, with about 60 bytes each. Replicas check this limit when
they apply the entry, so it must not differ between nodes."""

NAME_BYTES_MAX: Final = 64
"""Maximum length of a holder's name and purpose."""

HoldOutcome = HoldSafePointReply | SnapshotTooOld | InvalidArgument | LimitExceeded


class SafePoint(Struct, array_like=True, frozen=True):
    """The replicated state of the safe point. `holders` are ordered by name."""

    ts: Ts = Ts(0)
    collect_ts: Ts = Ts(0)
    holders: tuple[Hold, ...] = ()

    @property
    def held_ts(self) -> Ts:
        """The lowest timestamp that is held, or 0 if there is none."""
        return min((holder.ts for holder in self.holders), default=Ts(0))

    def advanced(self, command: AdvanceSafePoint) -> SafePoint:
        """Remove the holds that have expired, and raise the safe point to the target or to the lowest hold."""
        holders = tuple(holder for holder in self.holders if holder.until_ms > command.now_ms)
        target = min((holder.ts for holder in holders), default=command.target)
        return SafePoint(max(self.ts, min(target, command.target)), self.collect_ts, holders)

    def held(self, command: HoldSafePoint) -> tuple[SafePoint, HoldOutcome]:
        """Add, renew or release a hold. Returns the new state and the reply to the holder."""
        others = tuple(holder for holder in self.holders if holder.name != command.name)
        if not command.ts:
            return SafePoint(self.ts, self.collect_ts, others), HoldSafePointReply(self.ts)
        refusal = hold_refusal(command.name) or self._refusal(command.ts, len(others))
        if refusal is not None:
            return self, refusal
        hold = Hold(command.name, command.ts, command.until_ms, command.user, command.purpose)
        holders = sorted([*others, hold], key=lambda one: one.name)
        return SafePoint(self.ts, self.collect_ts, tuple(holders)), HoldSafePointReply(self.ts)

    def collecting(self, command: AdvanceCollection) -> SafePoint:
        """Raise the collection's timestamp: every region is cleared up to `command.ts`."""
        return msgspec.structs.replace(self, collect_ts=max(self.collect_ts, min(command.ts, self.ts)))

    def _refusal(self, ts: Ts, others: int) -> SnapshotTooOld | LimitExceeded | None:
        if ts < self.ts:
            return SnapshotTooOld(ts, self.ts)
        return None if others < HOLDERS_MAX else LimitExceeded("HOLDERS_MAX", HOLDERS_MAX, others + 1)


def hold_refusal(name: str) -> InvalidArgument | None:
    """The reason why the name of a holder is refused, or None if it is valid."""
    if not 0 < len(name.encode()) <= NAME_BYTES_MAX:
        return InvalidArgument("name", f"the name has {len(name.encode())} bytes: use 1 to {NAME_BYTES_MAX}")
    return None


RETRY_MS: Final = 1000
"""Time after which a command that was not applied is proposed again."""
LOWERED_MS: Final = 10_000
"""After `gc.lifetime_ms` was lowered, the safe point pauses for this long, or for `gc.interval_ms` if that is shorter.
Meanwhile clients learn the new lifetime and request holds for their open snapshots."""


class SafePointSchedule:
    """Decides when the leader of group 0 raises the safe point and the timestamp of garbage collection. `clock_ms` is
    the oracle's clock.

    The data of a SafePointSchedule is not replicated. A new leader knows the regions after one heartbeat interval. If a
    region is missing in the directory or has not reported, collection waits.
    """

    def __init__(self, *, lifetime_ms: int, interval_ms: int) -> None:
        """With `interval_ms` 0, the safe point does not advance."""
        self._lifetime_ms = lifetime_ms
        self._interval_ms = interval_ms

        self._reports: dict[RegionId, tuple[RegionEpoch, Ts]] = {}
        self._next_advance_ms = 0
        self._is_lowered = False
        self._lowered_ms: int | None = None
        """When `advance` was first called with a lowered lifetime."""
        self._next_collect_ms = 0
        self._has_new_reports = False
        self._next_check_ms = 0
        self._reports_version = 0
        self._changes: Final = ChangeDetector()
        self._uncleared = 0
        self._cleared_ts = Ts(0)

    @property
    def lifetime_ms(self) -> int:
        """How far the safe point follows behind the clock. The result is 0 if the safe point does not advance."""
        return self._lifetime_ms if self._interval_ms else 0

    def set_intervals(self, *, lifetime_ms: int, interval_ms: int) -> None:
        """Change the settings while the node runs. The new values apply at once, but a shorter lifetime first pauses
        the safe point (LOWERED_MS)."""
        self._is_lowered |= lifetime_ms < self._lifetime_ms
        self._lifetime_ms = lifetime_ms
        self._interval_ms = interval_ms
        self._next_advance_ms = 0

    def record_reports(self, routes: Iterable[RegionRoute]) -> None:
        """For each region that a store leads, record up to which timestamp the region is cleared. Only newer reports
        replace older ones."""
        for route in routes:
            known = self._reports.get(route.region.id)
            epoch = route.region.epoch
            if known is None or known[0] < epoch or (known[0] == epoch and known[1] < route.cleared_ts):
                self._reports[route.region.id] = (epoch, route.cleared_ts)
                self._has_new_reports = True
                self._reports_version += 1

    def advance(
        self, safe_point: SafePoint, clock_ms: int, now_ms: int, *, tso_ahead: Ts = LATEST
    ) -> AdvanceSafePoint | None:
        """The command that raises the safe point, if it is due.

        `tso_ahead` is the timestamp at which the oracle of the next leader could begin. The safe point stays below
        `tso_ahead`, so that no new transaction starts below the safe point.
        """
        if self._is_lowered:
            self._is_lowered = False
            self._lowered_ms = now_ms
        if self._lowered_ms is not None and now_ms < self._lowered_ms + min(LOWERED_MS, self._interval_ms):
            return None
        target_ms = clock_ms - self._lifetime_ms
        if not self._interval_ms or target_ms <= 0 or now_ms < self._next_advance_ms:
            return None
        self._next_advance_ms = now_ms + self._interval_ms
        target = min(ts_of(target_ms), tso_ahead)
        return AdvanceSafePoint(target, clock_ms) if target > safe_point.ts else None

    def collect(self, safe_point: SafePoint, directory: Directory, now_ms: int) -> AdvanceCollection | None:
        """The command that raises the collection's timestamp, if all regions are cleared up to a higher timestamp."""
        if safe_point.collect_ts >= safe_point.ts or now_ms < self._next_collect_ms:
            return None
        if not self._has_new_reports and now_ms < self._next_check_ms:
            return None  # the check visits every region, so without new reports it runs only every RETRY_MS
        self._has_new_reports = False
        self._next_check_ms = now_ms + RETRY_MS
        cleared = self.cleared_ts(directory)
        if cleared <= safe_point.collect_ts:
            return None
        self._next_collect_ms = now_ms + RETRY_MS
        return AdvanceCollection(min(cleared, safe_point.ts))

    def cleared_ts(self, directory: Directory) -> Ts:
        """The timestamp up to which every region is cleared. The result is cached until something changes."""
        if not self._changes.unchanged("cleared", directory, directory.changes, self._reports_version):
            whole = directory.fault() is None
            each = (self._cleared(region.id, region.epoch) for region in directory)
            self._cleared_ts = min(each, default=Ts(0)) if whole else Ts(0)
        return self._cleared_ts

    def uncleared_regions(self, safe_point: SafePoint, directory: Directory) -> int:
        """The number of regions that have not reported that they are cleared up to the safe point."""
        if not self._changes.unchanged("behind", directory, directory.changes, self._reports_version, safe_point.ts):
            self._uncleared = sum(self._cleared(region.id, region.epoch) < safe_point.ts for region in directory)
        return self._uncleared

    def _cleared(self, region_id: RegionId, epoch: RegionEpoch) -> Ts:
        report = self._reports.get(region_id)
        return report[1] if report is not None and report[0] == epoch else Ts(0)
