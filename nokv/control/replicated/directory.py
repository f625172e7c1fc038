"""The directory: the list of all regions of the cluster, by id and by key, with hints about their leaders.

Clients and nodes learn from the directory which region owns a key and which store leads this region. The leaders of
regions report changes.

- Regions are disjoint. A newer epoch replaces a description; versions are compared first. A description also
  removes all regions with lower versions that it overlaps. The rules are those of `RouteTable`, so the
  directory and its clients never disagree about which region is newer.
- Leaders are hints. The hint with the highest term counts, and hints are not replicated.
- Clients (`routes`, `first`) never see a gap after a split or a merge. The regions of a split are reported one
  after the other. Until all new regions are listed, clients get the old region. A client that uses the old region
  learns the new regions from the EpochNotMatch of the region's leader.
"""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

from nokv.control.replicated.allocator import ID_MAX
from nokv.proto.control import RegionRoute
from nokv.proto.ids import RegionId, StoreId, Term
from nokv.proto.region import Region, RegionState, printable
from nokv.region.route_table import RouteTable, tiling_fault

ROUTES_PAGE_MAX: Final = 4_096
"""Maximum number of regions in one page of routes. A page has about 1 MiB with three replicas and long keys, which is
much less than the limit of a frame."""

EARLY_LEADERS_MAX: Final = 1024
"""Maximum number of remembered leaders of regions that are not listed yet. The leaders that were remembered first are
dropped."""


def region_fault(region: Region) -> str | None:
    """The reason why a reported description cannot be in the directory, or None if it can."""
    if not 0 < region.id < ID_MAX:
        return f"region id {region.id} is out of range"
    if region.state is not RegionState.RUNNING:
        return f"the region is {region.state.name}, but the directory only has regions that are RUNNING"
    if region.end and region.end <= region.start:
        return f"the range from {printable(region.start)} to {printable(region.end)} is empty"
    if region.epoch.version < 1 or region.epoch.conf_ver < 1:
        return f"version {region.epoch.version} or conf_ver {region.epoch.conf_ver} is below 1"
    if not region.peers:
        return "the region has no replica"
    if any(not 0 < peer.id < ID_MAX or peer.store_id < 1 for peer in region.peers):
        return "a peer id or store id is out of range"
    if len({peer.id for peer in region.peers}) < len(region.peers):
        return "a peer id occurs twice"
    if len({peer.store_id for peer in region.peers}) < len(region.peers):
        return "a store has two replicas of the region"
    return None


class _Outdated(NamedTuple):
    """A range whose new regions are not all listed yet, with the last routes that covered it."""

    start: bytes
    end: bytes
    routes: tuple[RegionRoute, ...]


class Directory:
    """All regions of the cluster, by id and in key order, with hints about their leaders."""

    def __init__(self, regions: Iterable[Region] = ()) -> None:
        """Create a directory. The regions must be disjoint, and may be in any order."""
        self._table: Final = RouteTable()

        # Terms of the leader hints, and hints for regions that are not listed yet. The hints are not replicated.
        self._leader_terms: dict[RegionId, Term] = {}
        self._early_leaders: dict[RegionId, tuple[StoreId, Term]] = {}
        self.description_changes = 0
        """A number that rises when the description of a region changes, but not with leader hints."""
        self._outdated: list[_Outdated] = []
        """The ranges in which `_table` has a gap, each with the outdated routes that clients get instead. The ranges
        are disjoint and in key order. No region of the table crosses the boundary of such a range."""
        self._shown: tuple[int, tuple[RegionRoute, ...]] = (-1, ())
        for region in regions:
            replaced = self.put(region)
            assert replaced == (), "regions of a directory are disjoint"

    # ---- questions --------------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        """The number of regions."""
        return len(self._table)

    def __iter__(self) -> Iterator[Region]:
        """All regions in key order."""
        return (route.region for route in self._table)

    def __contains__(self, region_id: object) -> bool:
        """Whether the region is listed."""
        return region_id in self._table

    def get(self, region_id: RegionId) -> Region | None:
        """The newest description of a region, None if it is not listed."""
        route = self._table.get(region_id)
        return None if route is None else route.region

    def at(self, key: bytes) -> Region | None:
        """The region that owns `key`, or None if this region is not reported yet."""
        route = self._table.lookup(key)
        return None if route is None else route.region

    def leader_of(self, region_id: RegionId) -> StoreId:
        """The probable leader of a region, 0 if it is unknown."""
        route = self._table.get(region_id)
        return StoreId(0) if route is None else route.leader_store

    def routes(self, start: bytes, limit: int) -> tuple[tuple[RegionRoute, ...], bool]:
        """At most `limit` regions that end after `start`, in key order, and whether there are further regions."""
        wanted = min(max(limit, 1), ROUTES_PAGE_MAX)
        page = tuple(islice(self._readable(start), wanted + 1))
        return page[:wanted], len(page) > wanted

    def all_routes(self) -> tuple[RegionRoute, ...]:
        """All regions that `routes` lists."""
        return tuple(self._readable())

    def status_routes(self) -> tuple[RegionRoute, ...]:
        """`all_routes` for the status. Returns the same object until `changes` rises."""
        if self._shown[0] != self.changes:
            self._shown = self.changes, self.all_routes()
        return self._shown[1]

    @property
    def changes(self) -> int:
        """A number that rises when the description or the leader hint of a region changes."""
        return self._table.changes

    def fault(self) -> str | None:
        """The reason why the regions do not tile the key space, or None if they do.

        A gap is normal while the regions of a split are being reported.
        """
        return tiling_fault(tuple(self))

    def _readable(self, start: bytes = b"", end: bytes = b"") -> Iterator[RegionRoute]:
        """The routes that overlap start <= key < end (end b"" = +infinity) as clients get them, in key order."""
        for outdated in self._outdated:
            if end and outdated.start >= end:
                break
            if outdated.end and outdated.end <= start:
                continue
            if start < outdated.start:
                yield from self._table.forward(start, outdated.start)
            for route in outdated.routes:
                if not route.region.end or start < route.region.end:
                    yield self._with_leader(route)
            start = outdated.end
            if not start:
                return
        if not end or start < end:
            yield from self._table.forward(start, end)

    def _with_leader(self, route: RegionRoute) -> RegionRoute:
        """An outdated route with the present leader of its region."""
        latest = self._table.get(route.region.id)
        if latest is None or route.region.peer_on(latest.leader_store) is None:
            return route
        return RegionRoute(route.region, latest.leader_store)

    # ---- changes ----------------------------------------------------------------------------------------------------

    def put(self, region: Region) -> tuple[Region, ...] | None:
        """Add a description. Returns the regions that it replaced, or None if the directory has a newer one.

        All overlapping regions with lower versions are replaced. Regions that a merge has replaced no longer exist.
        After a split, the directory has a gap until the leaders of the other new regions have reported their regions.
        """
        assert region_fault(region) is None
        known = self._table.get(region.id)
        if known is not None and region.epoch <= known.region.epoch:
            return None
        overlapping = tuple(
            route.region for route in self._table.forward(region.start, region.end) if route.region.id != region.id
        )
        before = self._covering(region if known is None else known.region, region)
        if not self._table.put(RegionRoute(region)):
            return None
        self.description_changes += 1
        self._outdated = [one for one in self._outdated if not _overlap(one, before)]
        if self._table.gaps(before.start, before.end) and not _has_gaps(before):
            self._outdated = sorted([*self._outdated, before])
        for other in overlapping:
            self._leader_terms.pop(other.id, None)
        if region.id in self._early_leaders:
            self.note_leader(region.id, *self._early_leaders.pop(region.id))
        return overlapping

    def _covering(self, *changed: Region) -> _Outdated:
        """The smallest range that contains the `changed` regions and cuts through no old or new region, with the routes
        that clients get for it."""
        start, end = min(region.start for region in changed), _highest_end(region.end for region in changed)
        while True:
            routes = tuple(self._readable(start, end))
            bounds = [(start, end), *((one.region.start, one.region.end) for one in routes)]
            bounds += [one[:2] for one in self._outdated if _overlap(one, _Outdated(start, end, ()))]
            wider = min(low for low, _high in bounds), _highest_end(high for _low, high in bounds)
            if wider == (start, end):
                return _Outdated(start, end, routes)
            start, end = wider

    def note_leader(self, region_id: RegionId, store_id: StoreId, term: Term) -> bool:
        """Record the leader of a region, unless a leader of a higher term is known. Returns whether the hint changed.

        `store_id` 0 means that the sender knows no leader in `term`. Such a report clears the hint only if the hint is
        from an older term.
        """
        route = self._table.get(region_id)
        if route is None:
            if store_id:  # the region will be listed soon, because the leader is often reported before the description
                self._early_leaders[region_id] = store_id, term
            if len(self._early_leaders) > EARLY_LEADERS_MAX:
                del self._early_leaders[next(iter(self._early_leaders))]
            return False
        known_term = self._leader_terms.get(region_id, Term(0))
        if term < known_term:
            return False
        if store_id and route.region.peer_on(store_id) is None:
            return False
        self._leader_terms[region_id] = term
        if store_id:
            return self._table.set_leader(region_id, store_id)
        return term > known_term and self._table.forget_leader(region_id, route.leader_store)

    def new_descriptions(self, reported: Iterable[Region]) -> tuple[Region, ...]:
        """The reported descriptions that would change the directory, in the order in which they must be proposed.

        The descriptions are proposed in key order. The first region of a split must be proposed first, because its old
        description overlaps the other new regions.
        """
        fresh = [region for region in reported if region_fault(region) is None and self._is_newer(region)]
        return tuple(sorted(fresh, key=lambda region: (region.start, region.id)))

    def _is_newer(self, region: Region) -> bool:
        known = self._table.get(region.id)
        if known is not None and region.epoch <= known.region.epoch:
            return False
        overlapping = (r.region for r in self._table.forward(region.start, region.end) if r.region.id != region.id)
        return all(other.epoch.version < region.epoch.version for other in overlapping)


def _highest_end(ends: Iterable[bytes]) -> bytes:
    """The highest of some upper bounds, where b"" is +infinity."""
    found = tuple(ends)
    return b"" if b"" in found else max(found)


def _overlap(one: _Outdated, other: _Outdated) -> bool:
    return (not other.end or one.start < other.end) and (not one.end or other.start < one.end)


def _has_gaps(outdated: _Outdated) -> bool:
    covered = outdated.start
    for route in outdated.routes:
        if route.region.start > covered:
            return True
        covered = route.region.end
        if not covered:
            return False
    return not outdated.routes or covered != outdated.end
