"""The states of a store: how a store joins and leaves the cluster, and which requests group 0 refuses.

    UP --DECOMMISSION--> LEAVING --EMPTIED--> OFFLINE --REMOVED--> TOMBSTONE
     ^----CANCEL------------'

A store that came back with old data and its old id could vote twice. A store that left too early could take the only
replicas of a region with it. So a store joins and leaves according to these rules:

- All transitions are in TRANSITIONS. TOMBSTONE is final, and the id of a store is never used again.
- A store can become OFFLINE or TOMBSTONE only if no region of the directory has a replica on it. If a
  membership change adds a replica after this check, the store remains until this replica is moved away.
- Two stores that have not left never have the same address.
- Requests to join with the same nonce are the same request. A node that did not get the reply repeats its
  request and gets the same id.
- "Down" is not a state. A store that sends no heartbeats keeps the state that it had. After `store_gone_s` the
  scheduler `repair` replaces its replicas, and nokv.status.view decides when the status shows the store as down.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec import Struct

from nokv.proto.errors import StoreRefused
from nokv.proto.ids import StoreId
from nokv.proto.region import PeerRole, Region
from nokv.proto.stores import StoreEvent, StoreInfo, StoreRecord, StoreRefusalReason, StoreState
from nokv.region.membership import conf_state_of

STORE_ID_MAX: Final = 1 << 53
"""Highest id of a store, as in the configuration. The limit leaves room for new ids of replicas and regions, which are
above all ids in use."""
STORES_MAX: Final = 256
"""Maximum number of stores that have not left. Every manifest sends a heartbeat to every other manifest each second."""

NONCE_BYTES_MAX: Final = 64
"""Maximum length of a nonce. 16 random bytes are enough."""
_ADDRESS: Final = re.compile(r"([A-Za-z0-9._*-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\]):[0-9]{1,5}")
"""Format of an address: host:port. No valid host name is longer than 253 characters."""
_KEY: Final = re.compile(r"[!-~]{40}")

TRANSITIONS: Final[Mapping[tuple[StoreState, StoreEvent], StoreState]] = {
    (StoreState.UP, StoreEvent.DECOMMISSION): StoreState.LEAVING,
    (StoreState.UP, StoreEvent.CANCEL): StoreState.UP,
    (StoreState.LEAVING, StoreEvent.DECOMMISSION): StoreState.LEAVING,
    (StoreState.LEAVING, StoreEvent.CANCEL): StoreState.UP,
    (StoreState.LEAVING, StoreEvent.EMPTIED): StoreState.OFFLINE,
    (StoreState.OFFLINE, StoreEvent.DECOMMISSION): StoreState.OFFLINE,
    (StoreState.OFFLINE, StoreEvent.EMPTIED): StoreState.OFFLINE,
    (StoreState.OFFLINE, StoreEvent.REMOVED): StoreState.TOMBSTONE,
    (StoreState.TOMBSTONE, StoreEvent.REMOVED): StoreState.TOMBSTONE,
}
"""(state, event) -> new state. Entries that keep the state allow an event to be repeated. Pairs that are not listed are
refused."""


def address_fault(store: StoreInfo) -> str:
    """Validate the addresses and the key of a store that wants to join. Return the error as text, or "".

    Addresses and keys are checked only before a command is proposed, so that the rules can change without affecting
    existing log entries.
    """
    for name, text in (("client", store.client_addr), ("peer", store.peer_addr), ("status", store.http_addr)):
        if not _ADDRESS.fullmatch(text) and (text or name != "status"):
            return f"the {name} address {text!r:.80} is not host:port"
    key = store.server_key
    return "" if not key or _KEY.fullmatch(key) else f"the key ({len(key)} characters) is not 40 characters of Z85"


def join_fault(
    store: StoreInfo, nonce: bytes, stores: Mapping[StoreId, StoreInfo], records: Mapping[StoreId, StoreRecord]
) -> StoreRefused | None:
    """The reason why a store may not join, or None if it may. `stores` contains the stores that have not left. Store
    id 0 asks for a new id."""
    if not 0 < len(nonce) <= NONCE_BYTES_MAX:
        text = f"the nonce has {len(nonce)} bytes instead of 1 to {NONCE_BYTES_MAX}"
        return _refused(store.id, StoreRefusalReason.WRONG_STATE, text)
    if store.id and (store.id in stores or store.id in records):
        return _refused(store.id, StoreRefusalReason.ID_TAKEN, f"store id {store.id} is taken, or was used before")
    for other in stores.values():
        shared = {store.client_addr, store.peer_addr} & {other.client_addr, other.peer_addr}
        if shared:
            text = f"store {other.id} already has the address {min(shared)}"
            return _refused(store.id, StoreRefusalReason.ADDRESS_TAKEN, text)
    if len(stores) >= STORES_MAX:
        return _refused(
            store.id, StoreRefusalReason.TOO_MANY_STORES, f"the cluster already has the maximum of {STORES_MAX} stores"
        )
    return None


def store_with_nonce(nonce: bytes, records: Mapping[StoreId, StoreRecord]) -> StoreId | None:
    """The store that has joined with this nonce, or None if there is none."""
    return next((id_ for id_, record in sorted(records.items()) if nonce and record.nonce == nonce), None)


def event_fault(
    store_id: StoreId, event: StoreEvent, record: StoreRecord | None, directory: Iterable[Region]
) -> StoreRefused | None:
    """The reason why an event cannot change a store, or None if it can. Whether an event is possible depends only on
    replicated state."""
    if record is None:
        return _refused(store_id, StoreRefusalReason.UNKNOWN, f"there is no store {store_id}")
    if (record.state, event) not in TRANSITIONS:
        text = f"store {store_id} is {record.state.name}, and {event.name} is impossible in this state"
        return _refused(store_id, StoreRefusalReason.WRONG_STATE, text)
    if event in (StoreEvent.EMPTIED, StoreEvent.REMOVED) and any(region.peer_on(store_id) for region in directory):
        return _refused(store_id, StoreRefusalReason.WRONG_STATE, f"store {store_id} still has replicas")
    return None


class DecommissionContext(Struct, frozen=True):
    """The leader's information about the other stores when a store is to be decommissioned."""

    receivers: frozenset[StoreId]
    """Stores that can get the replicas of the leaving store, because they are UP and alive."""
    alive: frozenset[StoreId]
    """Stores that have sent a heartbeat lately."""
    leaving: frozenset[StoreId]
    """Stores that were decommissioned before and are still leaving."""


def decommission_fault(
    store_id: StoreId, directory: Sequence[Region], group_zero: Region, around: DecommissionContext
) -> StoreRefused | None:
    """The reason why a store should not leave now, or None if it can.

    Group 0 and each region must have a majority without this store. For each region on this store, and on other stores
    that are leaving, there must be enough stores for all replicas.
    """
    for region in (group_zero, *directory):
        peer = region.peer_on(store_id)
        if peer is None or peer.role is not PeerRole.VOTER:
            continue
        voters = [other.store_id for other in region.peers if other.role is PeerRole.VOTER]
        alive = sum(other in around.alive for other in voters)
        if len(voters) > 1 and alive < (len(voters) // 2 + 1 if len(voters) > 2 else 1):
            text = f"{_name(region)} has no majority without store {store_id}"
            return _refused(store_id, StoreRefusalReason.NO_QUORUM, text)
    for leaver in (store_id, *sorted(around.leaving)):
        needed = max((_votes(region) for region in directory if region.peer_on(leaver)), default=0)
        if needed > len(around.receivers):
            whose = f"regions of store {leaver}" + ("" if leaver == store_id else ", which leaves too,")
            text = f"{whose} have {needed} replicas, but only {len(around.receivers)} other stores can take a replica"
            return _refused(store_id, StoreRefusalReason.TOO_FEW_STORES, text)
    return None


def _votes(region: Region) -> int:
    """The number of voters that a region has after its joint configuration has ended. Learners do not count."""
    return len(conf_state_of(region).voters)


def _name(region: Region) -> str:
    return f"region {region.id}" if region.id else "the control plane"


def _refused(store_id: StoreId, why: StoreRefusalReason, reason: str) -> StoreRefused:
    return StoreRefused(store_id, int(why), reason)
