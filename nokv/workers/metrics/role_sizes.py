"""Measures the bytes that each replica has under the prefixes of the roles with a limit of bytes.

A region can have the keys of many roles, and each border inside it may cost a short scan. So the parts of a changed
region are measured in turn, from the budget of SizeWatch. Followers measure too, so that a new leader knows the sizes.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from nokv.access.rights import KeySet
from nokv.proto.access import Role
from nokv.proto.ids import RegionId
from nokv.proto.region import Region
from nokv.storage.sizes.size_map import CALL_COST, Budget, SizeMap

_Part = tuple[str, bytes, bytes]
"""A role, and the start and end of keys that it may write in one region."""


class RoleSizes:
    """The bytes of the roles in the replicas of one worker."""

    def __init__(self, sizes: SizeMap) -> None:
        self._map: Final = sizes
        self._prefixes: dict[str, tuple[bytes, ...]] = {}
        self._keys: dict[str, KeySet] = {}
        self._sizes: Final[dict[RegionId, dict[_Part, int]]] = {}
        self.waiting: Final[dict[tuple[RegionId, _Part], None]] = {}
        """The parts to measure, in the order of their turns."""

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
                if size_bytes != sizes[part]:
                    sizes[part] = size_bytes
                    changed.append(region_id)
            budget.cost -= CALL_COST
            del self.waiting[turn]
        return changed

    def of(self, region: Region) -> tuple[tuple[str, int], ...]:
        """See RegionLoad.role_bytes. A part that a split has divided counts again when it is measured."""
        sizes = self._sizes.get(region.id)
        if sizes is None:
            return ()
        totals = Counter[str]()
        for part in self._parts(region):
            totals[part[0]] += sizes.get(part, 0)
        return tuple((+totals).items())

    def _parts(self, region: Region) -> Iterator[_Part]:
        for name, keys in self._keys.items():
            for start, end in keys.parts_of(region.start, region.end or None):
                yield name, start, end or b""
