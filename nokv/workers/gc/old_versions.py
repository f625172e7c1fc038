"""Estimates the space that the old versions of large values take until garbage collection. A program that changes one
bit of such a value stores all of it again, and would otherwise fill the disk for all other programs.

The estimate counts the writes that this worker has accepted as leader. The keys of a Redis collection count together.
"""

from collections import Counter, OrderedDict
from collections.abc import Sequence
from typing import Final

from nokv.proto.access import over_quota
from nokv.proto.errors import InvalidArgument
from nokv.proto.gateway_keys import MARK
from nokv.proto.ids import RegionId, Ts, physical_ms
from nokv.proto.region import printable
from nokv.proto.stats import HotKey

LARGE_BYTES: Final = 4096
"""Smaller values are not counted, so that ordinary writes pay nothing."""
NOTED_BYTES: Final = 32 << 20
"""A key with fewer bytes of old versions is neither reported nor refused."""
KEYS_MAX: Final = 1024
"""Maximum number of remembered keys. The key that was written longest ago is forgotten first."""
REPORTED_MAX: Final = 4
PERIOD_MS: Final = 30_000


class OldVersions:
    """The large values of one worker."""

    def __init__(self) -> None:
        self._sizes: Final = OrderedDict[bytes, int]()
        self._names: Final = OrderedDict[bytes, tuple[RegionId, Counter[int]]]()
        """Key or name of a Redis collection -> its region, and the bytes that were overwritten in each PERIOD_MS."""
        self._first_period = 0

    def add(self, pairs: Sequence[tuple[bytes, bytes]], region_id: RegionId, ts: Ts) -> None:
        """Count a write of large values."""
        for key, value in pairs:
            if old_bytes := self._sizes.pop(key, 0):
                _region, periods = self._names.pop(name := key.partition(MARK)[0], (region_id, Counter[int]()))
                periods[physical_ms(ts) // PERIOD_MS] += old_bytes
                self._names[name] = region_id, periods
            self._sizes[key] = len(value)
        for table in self._sizes, self._names:
            while len(table) > KEYS_MAX:
                table.popitem(last=False)

    def collect(self, collect_ts: Ts) -> None:
        """Forget the versions that garbage collection may remove."""
        if (first := physical_ms(collect_ts) // PERIOD_MS) > self._first_period:
            self._first_period = first
            for _region, periods in self._names.values():
                for period in [period for period in periods if period < first]:
                    del periods[period]

    def refusal(self, pairs: Sequence[tuple[bytes, bytes]], spare_bytes: int) -> InvalidArgument | None:
        """Refuse a write of a key whose old versions take more than the space that is left for all other keys."""
        for name in {key.partition(MARK)[0]: None for key, _value in pairs}:
            if name in self._names and (old_bytes := self._names[name][1].total()) > max(NOTED_BYTES, spare_bytes):
                text = f"old versions of the key {printable(name)} take {old_bytes >> 20} MiB of a nearly full disk"
                return over_quota(f"{text}: divide the value, or wait for garbage collection (gc.lifetime_ms)")
        return None

    def largest(self) -> tuple[HotKey, ...]:
        """The keys whose old versions take the most space."""
        found = sorted((periods.total(), name, id_) for name, (id_, periods) in self._names.items())[-REPORTED_MAX:]
        return tuple(HotKey(printable(name), id_, old_bytes=size) for size, name, id_ in found if size > NOTED_BYTES)
