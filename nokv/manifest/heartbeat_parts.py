"""The fields of a store heartbeat that the services of the manifest own. `HeartbeatSender` fills in the other fields,
which describe the node itself."""

from typing import Protocol, TypedDict

from nokv.proto.ids import RegionId, StoreId
from nokv.proto.placement.repairs import RepairNeeds
from nokv.proto.stores import FoundingReport


class HeartbeatPart(TypedDict, total=False):
    """Some fields of a `StoreHeartbeat`. Each field has one source."""

    sent_us: int
    echoes: tuple[tuple[StoreId, int, int], ...]
    rtt_us: tuple[tuple[StoreId, int], ...]
    wall_ms: int
    wall_swing_ms: tuple[int, int]
    added_learners: tuple[tuple[RegionId, StoreId], ...]
    access_revision: int
    founding: FoundingReport
    role_rates: tuple[tuple[str, int, float], ...]
    repairs: RepairNeeds


class HeartbeatSource(Protocol):
    """A service that has something to report to other stores."""

    def heartbeat_part(self, now_ms: int) -> HeartbeatPart:
        """The fields of this service."""
        ...
