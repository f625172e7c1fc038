"""Asks the nodes that `--join` names for their current addresses while the control plane has no leader.

Stores with new addresses normally find each other through the control plane, which needs a leader to record them. If
too many stores have moved at once, there is no leader, and only the `--join` nodes can supply the new addresses. A
thread of the supervisor asks these nodes and writes the addresses to a file that the manifest reads.
"""

from collections.abc import Sequence
from pathlib import Path
from threading import Event, Thread
from typing import Final

import msgspec

from nokv.node.admin import Address, AdminClient, AdminError, AdminRequest, status_request
from nokv.proto.control import RoutesReply, RoutesRequest, StatusReply
from nokv.proto.frame import Kind
from nokv.proto.ids import ClusterId
from nokv.proto.stores import StoreInfo
from nokv.runtime.key_files import KeyPair
from nokv.storage.datadir import write_found

POLL_S: Final = 2.0
"""Time between two checks for a leader, and between requests to the other nodes while there is none."""
ANSWER_MS: Final = 1000


class SeedDiscovery:
    """The thread that asks the nodes. It runs until the node stops."""

    def __init__(self, own: Address, seeds: Sequence[Address], run_dir: Path, keys: KeyPair | None) -> None:
        """`own` is the client address of this node. `seeds` are the client addresses of the `--join` nodes."""
        self._own: Final = own
        self._seeds: Final = {seed.host_port: seed for seed in seeds}
        self._run_dir: Final = run_dir
        self._keys: Final = keys
        self._ends: Final = Event()
        self._thread: Final = Thread(target=self._run, name="seeds", daemon=True)

    def start(self) -> None:
        """Start the thread, if there are nodes to ask."""
        if self._seeds:
            self._thread.start()

    def stop(self) -> None:
        """Stop the thread."""
        self._ends.set()

    def _run(self) -> None:
        admin = AdminClient(self._keys)
        while not self._ends.wait(POLL_S):
            try:
                own = admin.status(self._own, timeout_ms=ANSWER_MS)
                if not own.node.control_leader:
                    write_found(self._run_dir, find_stores(admin, self._seeds, own.node.cluster_id))
            except AdminError, OSError:
                continue  # the node is starting or stopping
        admin.close()


def find_stores(admin: AdminClient, seeds: dict[str, Address], cluster_id: ClusterId) -> tuple[StoreInfo, ...]:
    """The stores that answer at these addresses, each with the addresses that it announces."""
    who = admin.request_all(
        {name: status_request(seed) for name, seed in seeds.items()}, StatusReply, timeout_ms=ANSWER_MS
    )
    body = msgspec.msgpack.encode(RoutesRequest(limit=1))
    there = {
        name: answer.node.store_id
        for name, answer in who.items()
        if isinstance(answer, StatusReply) and answer.node.cluster_id == cluster_id
    }
    requests = {name: AdminRequest(seeds[name], Kind.ROUTES, body) for name in there}
    replies = admin.request_all(requests, RoutesReply, timeout_ms=ANSWER_MS)
    return tuple(
        info
        for name, reply in replies.items()
        if isinstance(reply, RoutesReply)
        for info in reply.stores
        if info.id == there[name]
    )
