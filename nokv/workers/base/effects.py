"""Effects collect the messages that one pass of the loop sends. The class separates messages that may be sent at once
from those that must wait for a log sync.

- Everything in `replies`, `peers` and `local` may be sent at once. A message that must wait for a log sync
  stays with its replica (pending_sync.py) and is added to the effects of a later pass.
- A request is pending from its admission until its only reply.
"""

from typing import Final

from nokv.proto.ids import StoreId
from nokv.proto.region import Region
from nokv.proto.replication.group_heartbeats import GroupMessage
from nokv.proto.replication.link import TO_MANIFEST
from nokv.workers.base.meter import Ended, outcome_of
from nokv.workers.base.pending_request import PendingRequest

Pending = dict[tuple[bytes, int], PendingRequest]
"""The admitted requests without a reply, by client address and request id."""


class Effects:
    """The outgoing messages of half a pass. The loop sends them and discards the object."""

    __slots__ = ("answered", "group_messages", "local", "peers", "pending", "replies")

    def __init__(self, pending: Pending, *, group_heartbeats: bool = False) -> None:
        """With `group_heartbeats`, the heartbeats of all groups are collected for one frame (store_heartbeats.py)."""
        self.pending: Final = pending
        """All admitted requests without an answer. All passes share this table."""
        self.replies: dict[bytes, list[bytes]] = {}
        """Client address -> reply frames."""
        self.peers: dict[StoreId, list[bytes]] = {}
        """Other store -> frames for its workers and manifest."""
        self.group_messages: dict[StoreId, list[GroupMessage]] | None = {} if group_heartbeats else None
        """Other store -> contents of the next group heartbeats. The attribute is None if each heartbeat is sent as a
        separate frame."""
        self.local: list[tuple[bytes, bytes]] = []
        """(link address, frames) for other processes of this node."""
        self.answered: list[Ended] = []
        """The admitted requests that `replies` answers."""

    def reply(self, address: bytes, request_id: int, frame: bytes) -> None:
        """Send the only reply to an admitted request. An empty address means that the client already has a reply."""
        if not address:
            return
        request = self.pending.pop((address, request_id), None)
        if request is not None:
            self.answered.append((request, outcome_of(frame), request_id, address))
        frames = self.replies.get(address)
        if frames is None:
            self.replies[address] = [frame]
        else:
            frames.append(frame)

    def reply_untracked(self, address: bytes, frame: bytes) -> None:
        """Send a result or an error for a request that was not admitted, and so is not in `pending`."""
        frames = self.replies.get(address)
        if frames is None:
            self.replies[address] = [frame]
        else:
            frames.append(frame)

    def add_group_message(self, store_id: StoreId, message: GroupMessage) -> None:
        """Send a message with the next group heartbeats to a store."""
        assert self.group_messages is not None
        self.group_messages.setdefault(store_id, []).append(message)

    def to_store(self, store_id: StoreId, frame: bytes) -> None:
        """Send a frame to another store."""
        frames = self.peers.get(store_id)
        if frames is None:
            self.peers[store_id] = [frame]
        else:
            frames.append(frame)


NO_EFFECTS: Final = Effects({})
"""A pass without output returns this shared object, so that the next pass can reuse the empty Effects object."""


NO_RELAY: Final = StoreId(0)


def relay_store(region: Region, own: StoreId, unanswered: int) -> StoreId:
    """The store that relays a request to group 0 after `unanswered` attempts. The attempts take turns between this
    node's own connection (NO_RELAY) and the other stores of the region."""
    stores = [NO_RELAY, *(peer.store_id for peer in region.peers if peer.store_id != own)]
    return stores[unanswered % len(stores)]


def ask_control_plane(frame: bytes, region: Region, own: StoreId, unanswered: int, effects: Effects) -> None:
    """Send a request of a region leader to group 0 (the control plane).

    The leader does not know who leads group 0, so it sends the request to a manifest, which forwards the request. The
    first attempt goes to the manifest of the leader's node. Each retry goes to the next store of the region, because
    the local manifest may hang or have no connection to the leader of group 0. `unanswered` is the number of earlier
    attempts. The reply returns through the manifest that forwarded the request (nokv.manifest.group_zero.grants).
    """
    store_id = relay_store(region, own, unanswered)
    if store_id:
        effects.to_store(store_id, frame)
    else:
        effects.local.append((TO_MANIFEST, frame))
