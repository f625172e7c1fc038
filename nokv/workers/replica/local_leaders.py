"""Lets a lookup read keys of all regions that its worker leads, so that its cost does not grow with their number.

The regions share an engine, and a lookup is evaluated in one step. Another region takes part only if it could answer a
read of its own at this moment, and it records the read in the same way. Otherwise the client asks that region.
"""

from collections.abc import Callable
from typing import Final

from nokv.proto.control import RegionRoute
from nokv.proto.ids import LATEST, Ts
from nokv.proto.region import Region
from nokv.region.route_table import RouteTable
from nokv.workers.change_tracker import Change
from nokv.workers.issued_timestamps import IssuedTimestamps
from nokv.workers.replica.replica import Host, Replica
from nokv.workers.replica.state_machine import RegionStateMachine


class LocalLeaders:
    """The leaders of one worker. See nokv.mvcc.lookup.Leaders."""

    def __init__(
        self, host: Host, group: int, issued: IssuedTimestamps, begin_read: Callable[[Replica, Ts], bool]
    ) -> None:
        """`begin_read`: see Replica.begin_leased_read."""
        self.group = group
        self._replicas: Final = host.replicas
        self._issued: Final = issued
        self._begin_read: Final = begin_read
        self._changed: Final = host.tracker.subscribe(Change.STATUS, Change.STOPPED)
        self._routes: Final = RouteTable()

    def update(self) -> None:
        """Follow the changes of ranges and leaders."""
        for region_id in self._changed.changed:
            self._routes.forget(region_id)
        self._routes.learn([RegionRoute(one.region) for one in self._changed.take().values() if one.leads])

    def issued_ts(self) -> Ts:
        """See Leaders."""
        return self._issued.limit_ts

    def join(self, key: bytes, ts: Ts) -> Region | None:
        """See Leaders."""
        if self._changed.changed:
            self.update()
        route = self._routes.lookup(key)
        if route is None:
            return None
        replica = self._replicas[route.region.id]
        machine = replica.machine
        assert isinstance(machine, RegionStateMachine)
        has_state = replica.is_quiet if ts == LATEST else ts >= machine.safe_point
        if not (has_state and machine.region.covers(key) and self._begin_read(replica, ts)):
            return None
        replica.proposals.untimed_reads += ts == LATEST
        replica.traffic.reads += 1
        return machine.region
