"""Adds up what each role with a limit uses in the whole cluster, for the routers of this node.

Every manifest gets the heartbeats of all stores, so each manifest computes the sums itself, without the leader of group
0. Leaders of regions report the stored bytes, and routers report the rates. A region without a leader keeps its last
size.
"""

from collections import Counter
from collections.abc import Iterable
from operator import attrgetter
from typing import Final

from nokv.control.replicated.state import ControlState
from nokv.control.stores.heartbeats import Heartbeats
from nokv.manifest.group_zero.access import hold_prefix
from nokv.manifest.heartbeat_parts import HeartbeatPart
from nokv.proto.access import BUSY_SHARE, AccessPolicy, RoleUsage
from nokv.proto.control import RouterReport
from nokv.proto.ids import RegionId, Ts

RATE_AGE_MS_MAX: Final = 3000
"""After this time without a report, the rate of a router or store no longer counts, so other routers can use its
share."""


class UsageBoard:
    """The usage of the roles, as far as this node knows it. Times are monotonic milliseconds."""

    def __init__(self, state: ControlState, heartbeats: Heartbeats) -> None:
        self._state: Final = state
        self._heartbeats: Final = heartbeats
        self._routers: Final[dict[int, tuple[int, dict[str, float]]]] = {}
        self._regions: dict[RegionId, tuple[tuple[str, int], ...]] = {}
        self.roles: dict[str, RoleUsage] = {}
        """The result of the last update. It is never changed in place."""
        self.safe_points: dict[str, Ts] = {}
        """The result of `own_safe_point` by role, which the workers get as `SafePoints.of_roles`."""

    def record_router(self, report: RouterReport, now_ms: int) -> None:
        """Record the rates of a router of this node."""
        self._routers[report.index] = now_ms, report.role_rates

    def own_rates(self, now_ms: int) -> tuple[tuple[str, int, float], ...]:
        """The recent rates of this node's routers, as (role, index of the router, requests per second)."""
        return tuple(
            (role, index, rate)
            for index, (seen_ms, rates) in self._routers.items()
            if now_ms - seen_ms <= RATE_AGE_MS_MAX
            for role, rate in rates.items()
        )

    def heartbeat_part(self, now_ms: int) -> HeartbeatPart:
        """See HeartbeatSource."""
        return HeartbeatPart(role_rates=self.own_rates(now_ms))

    def has_news(self, store_id: int, rates: Iterable[tuple[str, int, float]]) -> bool:
        """Whether a router of a store has begun to use at least BUSY_SHARE of a role's request rate since the last
        update."""
        for name, index, rate in rates:
            usage = self.roles.get(name, RoleUsage())
            known = sum(was for store, router, was in usage.rates if (store, router) == (store_id, index))
            if known < BUSY_SHARE * usage.max_rate <= rate:
                return True
        return False

    def update(self, policy: AccessPolicy, now_ms: int) -> None:
        """Compute `roles` from the last heartbeats. If two stores claim to lead a region, the newer heartbeat
        counts."""
        limited = [role for role in policy.roles if role.has_limits]
        if not limited:
            self.roles = {}
            self._regions = {}
            self.safe_points = {}
            return
        rates: dict[str, list[tuple[int, int, float]]] = {}
        stores = filter(None, (self._heartbeats.store(store.id) for store in self._state.stores()))
        for seen in sorted(stores, key=attrgetter("seen_ms")):
            heartbeat = seen.heartbeat
            is_recent = now_ms - seen.seen_ms <= RATE_AGE_MS_MAX
            self._regions.update((load.region_id, load.role_bytes) for load in heartbeat.loads if load.leads)
            if is_recent:
                for name, index, rate in heartbeat.role_rates:
                    rates.setdefault(name, []).append((heartbeat.store.id, index, rate))
        self._regions = {id_: sizes for id_, sizes in self._regions.items() if sizes and id_ in self._state.directory}
        stored = Counter[str]()
        for sizes in self._regions.values():
            stored.update(dict(sizes))
        self.roles = {
            role.name: RoleUsage(stored[role.name], tuple(rates.get(role.name, ())), role.max_rate, role.max_bytes)
            for role in limited
        }
        # Old versions that are kept for the holds of other users could fill a role's quota, so the role gets its own
        # safe point. To use that safe point, the workers must scan the role's keys. The scan is expensive, so a role
        # gets such a safe point only when it has used half of its quota.
        filling = [role.name for role in limited if 0 < role.max_bytes <= 2 * stored[role.name]]
        self.safe_points = {name: ts for name in filling if (ts := own_safe_point(self._state, policy, name))}


def own_safe_point(state: ControlState, policy: AccessPolicy, role: str) -> Ts | None:
    """The safe point that would result if only the holds of this role's users counted. Returns None unless it is higher
    than the safe point of the cluster."""
    if state.unheld_safe_point <= state.safe_point.ts:
        return None
    own = tuple(hold_prefix(user.name) for user in policy.users if role in user.roles)
    ts = min([state.unheld_safe_point, *(hold.ts for hold in state.safe_point.holders if hold.name.startswith(own))])
    return ts if ts > state.safe_point.ts else None
