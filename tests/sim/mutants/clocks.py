"""Planted bugs that let a minority of wall clocks move the cluster's time."""

from unittest.mock import patch

from nokv.control.leader.tso import ClockReading
from nokv.control.stores.majority_clock import MajorityClock, Offsets, majority_offsets
from nokv.proto.control import StoreHeartbeat
from tests.sim.mutants.kinds import Patches, mutant


@mutant(anomaly="(?s).*Broken: time:")
def correction_of_the_last_tick() -> Patches:
    """The oracle adds the correction of the last tick to a new reading of its wall clock. So it follows a step that
    occurs between two ticks."""
    read = MajorityClock.read

    def patched(self: MajorityClock) -> ClockReading:
        reading = read(self)
        if reading.earliest_ms is None:
            return reading
        corrected_ms = self._wall_ms() - self.wall_off_ms
        return ClockReading(reading.monotonic_ms, corrected_ms, corrected_ms)

    return [patch.object(MajorityClock, "read", patched)]


@mutant(faults="steps-in-turns", anomaly="(?s).*Broken: time:")
def median_of_the_last_heartbeats() -> Patches:
    """Clocks that were wrong one after another count as a majority."""

    def patched(self: MajorityClock, heartbeat: StoreHeartbeat) -> None:
        offset_ms = heartbeat.wall_ms - self._clock_ms()
        last = vars(self).setdefault("last", {})
        last[heartbeat.store.id] = Offsets(offset_ms, offset_ms)
        known = [last[voter] for voter in self._voters if voter in last]
        self._majority = majority_offsets(known, len(self._voters))

    return [patch.object(MajorityClock, "record", patched)]
