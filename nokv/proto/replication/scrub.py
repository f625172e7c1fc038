"""Messages of the scrub, which checks the files of workers and compares replicas (nokv.workers.scrub). Nodes send them
to each other only from SERVING_FORMAT on."""

from typing import Final

from msgspec import Struct, msgpack

from nokv.proto.ids import LogIndex, RegionId, StoreId


class ScrubRequest(Struct, array_like=True, frozen=True):
    """Make the workers of a node begin a scrub. A worker ignores a repeated request with the same `id`."""

    id: int


class ScrubReply(Struct, array_like=True, frozen=True):
    """The request was passed on. The status of each worker shows whether it has arrived."""


class Difference(Struct, array_like=True, frozen=True):
    """Replicas of a region differ, and nothing proves which is right. Replicas store this record."""

    region_id: RegionId
    index: LogIndex
    groups: tuple[tuple[StoreId, ...], ...] = ()
    """The stores, grouped so that the stores of each group have equal data."""
    in_log: bool = False
    """Whether this replica and its leader have committed different entries at `index`. If so, `groups` is empty."""


class ScrubStatus(Struct, array_like=True, frozen=True):
    """The scrub of one worker, or of the files of the control plane on one node."""

    age_ms: int = 0
    """Age of the oldest check. If `is_checked` is False, the time since a scrub of this worker became possible."""
    is_checked: bool = False
    running: tuple[int, ...] = ()
    finished: tuple[int, ...] = ()
    """`running` and `finished` have the ids of the latest ScrubRequests, by the state of their scrub."""
    steps: int = 0
    """A counter that rises while a scrub makes progress."""
    is_damaged: bool = False
    differences: tuple[Difference, ...] = ()


class ComparisonWanted(Struct, array_like=True, frozen=True, tag=1):
    """A follower asks its leader for a comparison."""

    store_id: StoreId


class PageRequest(Struct, array_like=True, frozen=True, tag=2):
    """The leader asks for the hash of the page at `cursor`, in the state after exactly the entry `index`."""

    store_id: StoreId
    comparison: int
    index: LogIndex
    cursor: bytes
    records_max: int
    bytes_max: int


class PageReply(Struct, array_like=True, frozen=True, tag=3):
    """The hash of one page of a replica.

    `digest` is empty if the replica does not have the requested state. `pause_ms` says how long the leader should wait
    between this request and the next one, so that the replica's worker can serve its clients.
    """

    store_id: StoreId
    request: PageRequest
    digest: bytes = b""
    next_cursor: bytes = b""
    pause_ms: int = 0
    is_idle: bool = False
    """Whether the replica's node serves no requests, so that the next page may be longer."""


class ComparisonResult(Struct, array_like=True, frozen=True, tag=4):
    """The stores that have hashed every page, grouped by their data. `index` is the log index of the last page."""

    store_id: StoreId
    comparison: int
    index: LogIndex
    groups: tuple[tuple[StoreId, ...], ...]


ScrubMessage = ComparisonWanted | PageRequest | PageReply | ComparisonResult
"""The body of PEER_SCRUB. `store_id` is the sender."""

MESSAGE_DECODER: Final[msgpack.Decoder[ScrubMessage]] = msgpack.Decoder(ScrubMessage)
REQUEST_DECODER: Final = msgpack.Decoder(ScrubRequest)
