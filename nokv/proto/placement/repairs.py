"""Messages about replicas that a store cannot use any more, and must get again. nokv.manifest.repairs has the rules."""

from enum import IntEnum
from typing import Final

import msgspec
from msgspec import Struct

from nokv.proto.ids import Incarnation, PeerId, RegionId, WorkerId


class RepairNeeds(Struct, array_like=True, frozen=True):
    """The part of a store heartbeat for the scheduler `repair`."""

    damaged_workers: tuple[WorkerId, ...] = ()
    damaged: dict[RegionId, PeerId] = {}
    """The replicas of the damaged workers. They do not count towards a majority of intact replicas."""
    given_up: dict[RegionId, PeerId] = {}
    """The replicas that the store has given up. Their regions should remove them."""
    wanted: tuple[RegionId, ...] = ()
    """The regions in which the store should get its vote back, with a new replica."""


NO_NEEDS: Final = RepairNeeds()


class DamageReport(Struct, array_like=True, frozen=True):
    """A worker has not opened its files because they are damaged, and asks its manifest what to do (DamageOrder).

    `is_usable` says that the worker could try to serve requests from these files.
    """

    worker_id: WorkerId
    incarnation: Incarnation
    is_usable: bool
    is_intact: bool = False
    """The files have no damage, and were closed by the order CLOSE."""


class Action(IntEnum):
    """What a worker does with its damaged files."""

    WAIT = 0
    """Keep the files closed."""
    SERVE = 1
    """Serve the data that the files can prove to be correct, until a repair is possible."""
    SERVE_OR_END = 2
    """Like SERVE, but no repair is to be expected. If the files are unusable, the start of the node fails."""
    REPLACE = 3
    """Put the files aside, because no region relies on them."""
    CLOSE = 4
    """Close intact files whose space is needed, and ask for the next order."""


class DamageOrder(Struct, array_like=True, frozen=True):
    """The manifest's order to the worker process with this incarnation."""

    incarnation: Incarnation
    action: Action


decode_damage_report: Final = msgspec.msgpack.Decoder(DamageReport).decode
decode_damage_order: Final = msgspec.msgpack.Decoder(DamageOrder).decode
