"""Finds the region that owns a key, and its probable leader, in an ordered table of routes.

Clients and group 0's directory use this table. Responses of nodes correct a client's route table, and a delayed
response must not overwrite newer information.

- Routes never overlap and are in key order. Each region id occurs once.
- A route is replaced only by a newer epoch (`version` first, then `conf_ver`).
- The table may have gaps. For a key in a gap, the caller must ask the directory.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from nokv.proto.control import RegionRoute
from nokv.proto.errors import EpochNotMatch, NotLeader
from nokv.proto.ids import RegionId, StoreId
from nokv.proto.region import Region, RegionEpoch, printable

NO_STORE: Final = StoreId(0)


class RouteTable:
    """Disjoint key ranges with their `RegionRoute`s. A lookup is one bisection, a change is a list insertion."""

    __slots__ = ("_by_id", "_routes", "_starts", "changes")

    def __init__(self, routes: Iterable[RegionRoute] = ()) -> None:
        """The routes may be in any order. Of two overlapping routes, the one with the newer epoch is kept."""
        # Two parallel lists, because bisecting plain bytes is much faster than using a key function.
        self._starts: list[bytes] = []
        self._routes: list[RegionRoute] = []

        self._by_id: dict[RegionId, RegionRoute] = {}
        self.changes = 0
        """A number that rises with every change. A caller that processes all routes can skip this work while the
        number stays the same."""
        self.learn(routes)

    # ---- questions --------------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        """The number of known regions."""
        return len(self._routes)

    def __iter__(self) -> Iterator[RegionRoute]:
        """All routes in key order. Changes during the iteration are not visible."""
        return iter(tuple(self._routes))

    def __contains__(self, region_id: object) -> bool:
        """Whether the region is known."""
        return region_id in self._by_id

    def lookup(self, key: bytes) -> RegionRoute | None:
        """The route of the region that owns `key`, or None if the key is in a gap."""
        at = bisect_right(self._starts, key) - 1
        if at < 0:
            return None
        route = self._routes[at]
        end = route.region.end
        return route if not end or key < end else None

    def lookup_below(self, key: bytes) -> RegionRoute | None:
        """The route of the region that owns the keys directly below `key`, for reverse scans. b"" means +infinity."""
        at = (bisect_left(self._starts, key) if key else len(self._starts)) - 1
        if at < 0:
            return None
        route = self._routes[at]
        end = route.region.end
        return route if not end or (key and key <= end) else None

    def get(self, region_id: RegionId) -> RegionRoute | None:
        """The route of a region, or None if the region is not known."""
        return self._by_id.get(region_id)

    def forward(self, start: bytes = b"", end: bytes = b"") -> Iterator[RegionRoute]:
        """Known routes that overlap `start <= key < end` (end b"" = +infinity), in key order, without the gaps.

        Changes during the iteration are not visible.
        """
        return iter(self._slice(start, end))

    def gaps(self, start: bytes = b"", end: bytes = b"") -> tuple[tuple[bytes, bytes], ...]:
        """The parts of `start <= key < end` that no known region covers, as (start, end) pairs in key order."""
        found: list[tuple[bytes, bytes]] = []
        covered = start
        for route in self._slice(start, end):
            if covered < route.region.start:
                found.append((covered, route.region.start))
            if not route.region.end:
                return tuple(found)
            covered = max(covered, route.region.end)
        if not end or covered < end:
            found.append((covered, end))
        return tuple(found)

    # ---- updates from replies ---------------------------------------------------------------------------------------

    def learn(self, routes: Iterable[RegionRoute]) -> int:
        """Add a page of the directory. Returns the number of routes that have changed the table."""
        return sum(self.put(route) for route in routes)

    def put(self, route: RegionRoute) -> bool:
        """Add a route unless the table has newer information. Returns whether the table changed.

        - The same region: a newer epoch replaces the route. An equal epoch can only change the leader, and a route
          without a leader (0) does not remove a known leader. An older epoch is ignored.
        - Other regions in the range: a change of ranges raises the versions of all regions involved. So a new route is
          ignored if an overlapping region has an equal or higher version. If all versions are lower, the overlapping
          regions are removed, even if they overlap only partly, because the owner of their remaining range is no longer
          known.
        """
        region = route.region
        assert not region.end or region.start < region.end, "an empty range owns nothing"
        known = self._by_id.get(region.id)
        if known is not None:
            if region.epoch < known.region.epoch:
                return False
            if region.epoch == known.region.epoch:
                return self._put_leader(known, route.leader_store)
        overlapping = [other for other in self._slice(region.start, region.end) if other.region.id != region.id]
        if any(other.region.epoch.version >= region.epoch.version for other in overlapping):
            return False
        for other in overlapping:
            self._remove(other)
        if known is not None:
            self._remove(known)
            if not route.leader_store and region.peer_on(known.leader_store) is not None:
                route = RegionRoute(region, known.leader_store)
        self._insert(route)
        return True

    def fill_gaps(self, routes: Iterable[RegionRoute]) -> int:
        """Add each route that covers a gap, even if it is older than its neighbours. Returns the number of added
        routes.

        An outdated route is better than none, because the leader of the outdated region names the regions that now have
        the keys. Overlapping neighbours are removed. Their ranges are filled again from the other `routes`, which come
        from the same page of the directory.
        """
        filled = 0
        if self.gaps():
            for route in routes:
                region = route.region
                if not self.gaps(region.start, region.end):
                    continue
                known = self._by_id.get(region.id)
                for other in {*self._slice(region.start, region.end), *((known,) if known is not None else ())}:
                    self._remove(other)
                self._insert(route)
                filled += 1
        return filled

    def learn_regions(self, regions: Iterable[Region], leader_store: StoreId = NO_STORE) -> int:
        """Add descriptions of regions without known leaders. Returns the number of descriptions that have changed the
        table.

        `leader_store` is the leader of the region that was changed. At first, this store also leads the regions that
        were split off.
        """
        return self.learn(self._led_by(leader_store, region) for region in regions)

    def _led_by(self, store_id: StoreId, region: Region) -> RegionRoute:
        """A route for a region. The route names `store_id` as the leader if the region is new to the table and has a
        replica on this store."""
        if region.id in self._by_id or region.peer_on(store_id) is None:
            return RegionRoute(region)
        return RegionRoute(region, store_id)

    def apply_epoch_not_match(self, detail: EpochNotMatch, *, leader_store: StoreId = NO_STORE) -> bool:
        """Add the regions of an EpochNotMatch. Returns whether the table changed. `learn_regions` explains
        `leader_store`.

        An EpochNotMatch without regions changes nothing. It only says that the node has no replica of the region. The
        caller tries another replica, or calls `forget` and asks the directory.
        """
        return self.learn_regions(detail.regions, leader_store) > 0

    def apply_not_leader(self, detail: NotLeader, *, asked_store: StoreId, asked_epoch: RegionEpoch) -> bool:
        """Take the leader from the NotLeader of `asked_store`. Returns whether the table changed.

        A NotLeader response is ignored if the table has learned a newer epoch than `asked_epoch`, or another leader
        than `asked_store`, since the request was sent. If the named leader has no replica of the region in this table,
        the route's leader becomes unknown.
        """
        known = self._by_id.get(detail.region_id)
        if known is None or asked_epoch < known.region.epoch or known.leader_store not in (0, asked_store):
            return False
        leader = detail.leader_store
        if leader and known.region.peer_on(leader) is None:
            leader = StoreId(0)
        if leader == known.leader_store:
            return False
        self._replace(known, RegionRoute(known.region, leader))
        return True

    def set_leader(self, region_id: RegionId, store_id: StoreId) -> bool:
        """Record that a store has replied as the leader. Returns whether the table changed."""
        known = self._by_id.get(region_id)
        return known is not None and self._put_leader(known, store_id)

    def forget_leader(self, region_id: RegionId, store_id: StoreId) -> bool:
        """Record that `store_id`, the supposed leader, does not respond. Returns whether the table changed."""
        known = self._by_id.get(region_id)
        if known is None or known.leader_store != store_id or not store_id:
            return False
        self._replace(known, RegionRoute(known.region))
        return True

    def forget(self, region_id: RegionId) -> bool:
        """Remove a region, so that the next lookup has to ask the directory. Returns whether the region was known."""
        known = self._by_id.get(region_id)
        if known is None:
            return False
        self._remove(known)
        return True

    def clear(self) -> None:
        """Remove all regions."""
        self.changes += 1
        self._starts.clear()
        self._routes.clear()
        self._by_id.clear()

    # ---- the lists --------------------------------------------------------------------------------------------------

    def _slice(self, start: bytes, end: bytes) -> list[RegionRoute]:
        """A new list of the routes that overlap start <= key < end."""
        if end and start >= end:
            return []
        low = bisect_right(self._starts, start) - 1
        if low < 0 or (self._routes[low].region.end and self._routes[low].region.end <= start):
            low += 1
        high = bisect_left(self._starts, end) if end else len(self._starts)
        return self._routes[low:high]

    def _put_leader(self, known: RegionRoute, store_id: StoreId) -> bool:
        if not store_id or store_id == known.leader_store or known.region.peer_on(store_id) is None:
            return False
        self._replace(known, RegionRoute(known.region, store_id))
        return True

    def _insert(self, route: RegionRoute) -> None:
        self.changes += 1
        at = bisect_left(self._starts, route.region.start)
        self._starts.insert(at, route.region.start)
        self._routes.insert(at, route)
        self._by_id[route.region.id] = route

    def _replace(self, old: RegionRoute, new: RegionRoute) -> None:
        self.changes += 1
        at = bisect_left(self._starts, old.region.start)
        assert self._routes[at] is old
        self._routes[at] = new
        self._by_id[new.region.id] = new

    def _remove(self, route: RegionRoute) -> None:
        self.changes += 1
        at = bisect_left(self._starts, route.region.start)
        assert self._routes[at] is route
        del self._starts[at]
        del self._routes[at]
        del self._by_id[route.region.id]


def tiling_fault(regions: Sequence[Region]) -> str | None:
    """The reason why these regions, in any order, do not tile the key space. None if they do.

    Possible reasons: there is no region, an id occurs twice, a range is empty, there is a gap or an overlap.
    """
    if not regions:
        return "there is no region"
    if len({region.id for region in regions}) != len(regions):
        return "a region id occurs twice"
    for region in regions:
        if region.end and region.end <= region.start:
            return f"region {region.id} has no keys: {printable(region.start)} is not below {printable(region.end)}"
    expected = b""
    ordered = sorted(regions, key=lambda region: (region.start, region.id))
    for at, region in enumerate(ordered):
        if region.start != expected:
            word = "gap" if expected < region.start else "overlap"
            return f"{word} between {printable(expected)} and {printable(region.start)}, before region {region.id}"
        if not region.end and at + 1 < len(ordered):
            return f"overlap: region {region.id} has no upper bound, region {ordered[at + 1].id} begins after its start"
        expected = region.end
    return f"gap: no region from {printable(expected)} on" if expected else None
