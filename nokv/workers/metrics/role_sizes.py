"""Measures the bytes that each replica has under the prefixes of the roles with a limit of bytes.

A *part* is a range of keys that one role may write in one region. A region can have many parts, and measuring each of
their boundaries may cost a short scan. So the parts of a changed region are measured in turn, within the budget of
SizeWatch. Followers measure too, so that a new leader knows the sizes.

Old versions do not count if they remain only because of the snapshots of other users (SafePoints.of_roles). A scan
finds these *retained* bytes, and is repeated whenever a safe point moves until garbage collection has removed them.

Locks of puts count, because a large transaction would otherwise pass every limit before its first value is measured.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from nokv.access.rights import KeySet
from nokv.mvcc.garbage import obsolete_bytes
from nokv.mvcc.records import WriteKind
from nokv.proto.access import Role
from nokv.proto.control import SafePoints
from nokv.proto.ids import RegionId, Ts
from nokv.proto.region import Region
from nokv.storage.engine import ColumnFamily, Reader
from nokv.storage.keys import encode_bounds
from nokv.storage.sizes.size_map import CALL_COST, Budget, SizeMap

SCAN_COST: Final = 1000
"""Records that one step reads to find retained bytes, in about 2 ms."""
LOCK_COST: Final = 4
"""Cost of reading a lock (see Budget)."""

_Part = tuple[str, bytes, bytes]
"""A role, and the start and end of keys that it may write in one region."""


class RoleSizes:
    """The bytes of the roles in the replicas of one worker."""

    def __init__(self, sizes: SizeMap, reader: Reader) -> None:
        self._reader: Final = reader
        self._map: Final = sizes
        self._prefixes: dict[str, tuple[bytes, ...]] = {}
        self._keys: dict[str, KeySet] = {}
        self._sizes: Final[dict[RegionId, dict[_Part, int]]] = {}
        self.waiting: Final[dict[tuple[RegionId, _Part], None]] = {}
        """The parts to measure, in the order of their turns."""
        self._points = SafePoints()
        self._retained: Final[dict[tuple[RegionId, _Part], tuple[Ts, int]]] = {}
        """The safe point of the last scan of a part, and the bytes that it has found."""
        self._lock_scans: Final[dict[tuple[RegionId, _Part], tuple[bytes, int]]] = {}
        """Where the scan of a part's locks continues, and the bytes before that key."""
        self.scans: Final[dict[tuple[RegionId, _Part], Iterator[bool]]] = {}

    def set_safe_points(self, points: SafePoints) -> None:
        """Scan the parts whose retained bytes may have changed."""
        if points != self._points:
            self._points = points
            for turn in [*self._retained, *((id_, part) for id_, sizes in self._sizes.items() for part in sizes)]:
                self._plan_scan(turn)

    def _plan_scan(self, turn: tuple[RegionId, _Part]) -> None:
        if turn[1][0] in self._points.of_roles or turn in self._retained:
            self.scans.setdefault(turn, self._scan(turn))

    def _scan(self, turn: tuple[RegionId, _Part]) -> Iterator[bool]:
        """Find the retained bytes of a part. Yields True after each portion."""
        role, start, end = turn[1]
        ts = self._points.of_roles.get(role) or self._retained.get(turn, (Ts(0), 0))[0]
        found = 0
        if ts:
            for size_bytes in obsolete_bytes(self._reader, *encode_bounds(start, end), ts, SCAN_COST):
                found += size_bytes
                yield True
        self._retained[turn] = ts, found
        if not found:
            del self._retained[turn]

    def set_roles(self, roles: Iterable[Role]) -> bool:
        """Use other roles. Returns whether all regions must be measured again."""
        prefixes = {role.name: role.write for role in roles if role.max_bytes}
        if prefixes == self._prefixes:
            return False
        self._prefixes, self._keys = prefixes, {name: KeySet(own) for name, own in prefixes.items()}
        return True

    def note_change(self, region: Region) -> None:
        """Measure the parts of a region again."""
        known = self._sizes.pop(region.id, {})
        if parts := {part: known.get(part, 0) for part in self._parts(region)}:
            self._sizes[region.id] = parts
            self.waiting.update(dict.fromkeys((region.id, part) for part in parts))
            for part in parts:
                if part not in known:
                    self._plan_scan((region.id, part))

    def forget(self, region_id: RegionId) -> None:
        """Forget a region whose replica has left."""
        self._sizes.pop(region_id, None)

    def step(self, budget: Budget) -> list[RegionId]:
        """Measure some parts. Returns the regions whose sizes have changed."""
        changed = []
        while self.waiting and not budget.spent:
            region_id, part = turn = next(iter(self.waiting))
            sizes = self._sizes.get(region_id, {})
            if part in sizes:
                size_bytes = self._map.measure(part[1], part[2], budget).size_bytes
                if size_bytes < 0:
                    break
                size_bytes += self._locked_bytes(turn, budget)
                if turn in self._lock_scans:
                    size_bytes = max(size_bytes, sizes[part])
                # The part has shrunk. Assume that garbage collection has removed some of its retained old versions.
                if size_bytes < sizes[part] and turn in self._retained:
                    ts, retained = self._retained[turn]
                    self._retained[turn] = ts, max(0, retained - (sizes[part] - size_bytes))
                if size_bytes != sizes[part]:
                    sizes[part] = size_bytes
                    changed.append(region_id)
            budget.cost -= CALL_COST
            del self.waiting[turn]
            if part not in sizes:
                self._lock_scans.pop(turn, None)
            elif turn in self._lock_scans:
                self.waiting[turn] = None  # other parts go first
        if self.scans:
            region_id, part = turn = next(iter(self.scans))
            if part not in self._sizes.get(region_id, {}):
                self._retained.pop(turn, None)
                del self.scans[turn]
            elif not next(self.scans[turn], False):
                del self.scans[turn]
                changed.append(region_id)
        return changed

    def _locked_bytes(self, turn: tuple[RegionId, _Part], budget: Budget) -> int:
        """Continue the scan of a part's locks as far as the budget allows, and return the bytes so far."""
        low, high = encode_bounds(*turn[1][1:])
        low, found = self._lock_scans.pop(turn, (low, 0))
        for encoded, raw in self._reader.scan(ColumnFamily.LOCK, low, high):
            if budget.spent:
                self._lock_scans[turn] = encoded, found
                break
            budget.cost -= LOCK_COST
            found += len(encoded) + len(raw) if raw[0] == WriteKind.PUT else 0
        return found

    def of(self, region: Region) -> tuple[tuple[str, int], ...]:
        """The bytes of each role in a region (see RegionLoad.role_bytes).

        A part that a split has divided counts as 0 until it is measured again.
        """
        sizes = self._sizes.get(region.id)
        if sizes is None:
            return ()
        totals = Counter[str]()
        for part in self._parts(region):
            totals[part[0]] += max(0, sizes.get(part, 0) - self._retained.get((region.id, part), (0, 0))[1])
        return tuple((+totals).items())

    def _parts(self, region: Region) -> Iterator[_Part]:
        for name, keys in self._keys.items():
            for start, end in keys.parts_of(region.start, region.end or None):
                yield name, start, end or b""
