"""Stores: their addresses and states, and messages about joining and leaving the cluster.

- Group 0 decides whether a store is a member of the cluster. A store's own files never decide its membership.
- Enum values and command tags must not change.
- A store's id is never used again.
- "Down" is not a StoreState. Other stores only observe that a store sends no heartbeats (`heard_ms`).

nokv.control.replicated.store_lifecycle has the rules. nokv.node.startup.joining and nokv.manifest.stores.lifecycle use
these messages.
"""

from enum import IntEnum
from ipaddress import IPv6Address
from typing import Final

import msgspec
from msgspec import Struct

from nokv.proto.formats import FIRST_FORMAT
from nokv.proto.ids import ClusterId, StoreId
from nokv.proto.labels import NO_LABELS, Labels
from nokv.proto.region import Region


def ipv6_host(host: str) -> str:
    """The shortest form of an IPv6 address in brackets; "" for any other host. A scope such as %eth0 is not allowed,
    because it has no meaning on another machine."""
    if not host.startswith("[") or not host.endswith("]") or "%" in host:
        return ""
    try:
        return f"[{IPv6Address(host[1:-1])}]"
    except ValueError:
        return ""


class StoreInfo(Struct, array_like=True, frozen=True):
    """The addresses at which other nodes reach a node.

    Addresses are "host:port". `server_key` is its CURVE public key (Z85), "" without CURVE.
    """

    id: StoreId
    client_addr: str
    peer_addr: str
    http_addr: str = ""
    server_key: str = ""


class StoreStart(Struct, array_like=True, frozen=True):
    """One start of a node: how often the node was started with this data directory, and a random token.

    `count` is 0 if unknown, because older versions do not report it. `layout` counts how often the workers' logs were
    created anew for another number of workers. `previous` is the token of the preceding start if the processes of that
    start have certainly ended, and empty if they may still run.
    """

    count: int = 0
    token: bytes = b""
    layout: int = 0
    previous: bytes = b""


class LogExtent(Struct, array_like=True, frozen=True):
    """Length of one of a node's logs, in records since it was created: `opened` when its process started (-1:
    unknown), and `durable` at the last report."""

    opened: int = -1
    durable: int = 0


class StoreLocation(Struct, array_like=True, frozen=True):
    """The addresses of a store after one of its starts."""

    store: StoreInfo
    start: StoreStart = StoreStart()


class StoreState(IntEnum):
    """State of a store.
    nokv.control.replicated.store_lifecycle has the legal changes."""

    UP = 0
    """The store is a member and may get replicas."""
    LEAVING = 1
    """The replicas of the store are being moved away, and it gets no new ones. The decommission can still be
    cancelled."""
    OFFLINE = 2
    """The store has no replica left and is told to stop. The decommission can no longer be cancelled."""
    TOMBSTONE = 3
    """The store has left the cluster. The id and the data directory of the store are never used again."""


class StoreEvent(IntEnum):
    """Events that change a store's state. The values of this enum are on disks, so they must not change."""

    DECOMMISSION = 0
    """An operator decommissions the store."""
    CANCEL = 1
    """An operator cancels the decommission."""
    EMPTIED = 2
    """The directory has no region with a replica on the store any more."""
    REMOVED = 3
    """The store is no longer a member of group 0."""


class StoreRefusalReason(IntEnum):
    """The reason why a store may not join, leave or stay. The values of this enum are sent in errors.StoreRefused."""

    UNKNOWN = 1
    """There is no such store."""
    ID_TAKEN = 2
    """Another store has, or had, this id."""
    ADDRESS_TAKEN = 3
    """Another store has this address."""
    WRONG_STATE = 4
    """The event is not allowed in the current state of the store."""
    TOO_FEW_STORES = 5
    """The replicas of the store, or those of another leaving store, would not all fit on the remaining stores."""
    NO_QUORUM = 6
    """A region, or the control plane, would currently have no majority without the store."""
    TOO_MANY_STORES = 7
    """The cluster has the maximum number of stores."""
    KEY_NOT_LISTED = 8
    """The CURVE key of the store is not in the list of node keys."""
    COPIED = 9
    """Another node runs with a copy of the same data."""
    OUTDATED = 10
    """The program of the node does not know the data format of the cluster."""


LOST_NONCE_PREFIX: Final = b"lost "
"""A recovery puts this prefix before the recorded nonce of each store that it gives up. The store's own nonce then
differs from the recorded nonce, so routers refuse the store's messages."""


class StoreRecord(Struct, array_like=True, frozen=True):
    """The record that group 0 has about a store, in addition to its addresses.

    `nonce` consists of random bytes that identify the store's data directory and are saved in it. If the store reports
    a different nonce, its old data is lost. `last` has the addresses and key of the store before it left. The last
    addresses and the key identify a store that returns, so that it can be told that it has left. `start` is the last
    start of the store that group 0's leader knows. Older versions do not store `start`, so no decision of group 0 may
    depend on it.
    """

    state: StoreState = StoreState.UP
    nonce: bytes = b""
    last: StoreInfo | None = None
    start: StoreStart = StoreStart()
    disk_reverted: bool = False
    """Whether the store's disk was reverted to an earlier state, for example to a backup. A store with a reverted disk
    has forgotten votes and acknowledged entries. Its replicas are removed before it may take part again. Older versions
    of NoKV do not store whether a disk was reverted."""


# ---- group 0's log --------------------------------------------------------------------------------------------------


class RegisterStore(Struct, array_like=True, frozen=True, tag=16):
    """Add a store to the cluster.

    With id 0, the store gets a new id. If `nonce` is already registered, the same store has repeated its request.
    `known_format` is the highest data format that the store's program knows.
    """

    store: StoreInfo
    nonce: bytes
    known_format: int = FIRST_FORMAT


class ChangeStore(Struct, array_like=True, frozen=True, tag=17):
    """Apply an event to a store.

    `forced` records that the leader has skipped its checks before proposing a decommission (see DecommissionRequest).
    The field has no effect when the command is applied.
    """

    store_id: StoreId
    event: StoreEvent
    forced: bool = False


# ---- clients --------------------------------------------------------------------------------------------------------


class JoinRequest(Struct, array_like=True, frozen=True):
    """A node without data asks group 0's leader to become a store. A `cluster_id` of 0 accepts any cluster.

    `nonce` has 16 random bytes that the node saves before it sends the request, so that a repeated request is
    recognised. `known_format` is the highest data format that its program knows.
    """

    store: StoreInfo
    nonce: bytes
    cluster_id: ClusterId = ClusterId(0)
    known_format: int = FIRST_FORMAT


class JoinReply(Struct, array_like=True, frozen=True):
    """The node is now the store with this id.

    `stores` lists all stores. `group_zero` has the replicas of the control plane. `data_format` is the format of the
    cluster.
    """

    store_id: StoreId
    stores: tuple[StoreInfo, ...]
    group_zero: Region
    data_format: int = FIRST_FORMAT


class StoresRequest(Struct, array_like=True, frozen=True):
    """Ask group 0's leader for all stores.

    With `include_removed`, the reply includes stores that have left. With `any_store`, any store may answer.
    """

    include_removed: bool = False
    any_store: bool = False


class ReadmitRequest(Struct, array_like=True, frozen=True):
    """A store whose disk was reverted asks group 0's leader whether it may return.

    `nonce` proves that the store has the data directory. `token` identifies the store's last start. `known_format` is
    as in JoinRequest.
    """

    store_id: StoreId
    nonce: bytes
    token: bytes = b""
    known_format: int = FIRST_FORMAT


class ReadmitReply(Struct, array_like=True, frozen=True):
    """Tells a store whether it may return.

    `waiting_for` is the reason why the store must wait. If there is no reason, the store may start, with a start count
    above `count`.
    """

    count: int
    waiting_for: str = ""


class StoreView(Struct, array_like=True, frozen=True):
    """The state of a store, according to group 0's leader. `info` of a store that has left has no addresses.

    `heard_ms` is the time since its last heartbeat, -1 if this leader has received none. `member` is its role in group
    0: voter, learner or none. `used_bytes` is the size of its workers' data files; `free_bytes` is the free space of
    its disk. Both sizes are -1 if unknown. `waits` says what a leaving store waits for, or "" if it waits for nothing.
    """

    info: StoreInfo
    state: StoreState
    heard_ms: int
    replicas: int
    leaders: int
    member: str
    used_bytes: int = -1
    free_bytes: int = -1
    waits: str = ""
    had_data: bool = False
    """Whether the store must have data, because it has joined, has sent a heartbeat or has left. If the data directory
    of a store that must have data is empty, the data is lost."""
    labels: Labels = NO_LABELS


class StoresReply(Struct, array_like=True, frozen=True):
    """All stores, by id."""

    stores: tuple[StoreView, ...]


class DecommissionRequest(Struct, array_like=True, frozen=True):
    """Decommission a store, or cancel its decommission (`cancel`). A request without effect is no error.

    With `forced`, the store is decommissioned even if its replicas do not all fit on other stores, or if a region could
    lose its majority.
    """

    store_id: StoreId
    cancel: bool = False
    forced: bool = False


class DecommissionReply(Struct, array_like=True, frozen=True):
    """The store's new state. The list of stores shows the progress of a decommission."""

    state: StoreState


# ---- between stores -------------------------------------------------------------------------------------------------


class FoundingReport(Struct, array_like=True, frozen=True):
    """Whether the sender of a heartbeat has founded or joined its cluster (nokv.manifest.stores.founders).

    `nonces` identifies the data directories that the sender knows. It is None when it is no longer needed, because all
    stores are founded and send heartbeats.
    """

    is_founded: bool
    nonces: dict[StoreId, bytes] | None = None


class StoreRemoved(Struct, array_like=True, frozen=True):
    """Tells a store that it has left the cluster and must stop for good.

    If `nonce` is not empty, the message applies only to the data directory with this nonce, or only to the process
    whose token equals `nonce`. A data directory is refused if the cluster knows the store by another nonce, and a
    process is refused if it uses a copy of a store's data.
    """

    store_id: StoreId
    nonce: bytes = b""


decode_store_removed: Final = msgspec.msgpack.Decoder(StoreRemoved).decode
