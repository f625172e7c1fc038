"""Counts the bytes of the replies that wait in libzmq, whose own limits count only messages. The workers learn which
clients are behind, and let the large reads of these clients wait (nokv.workers.fairness.reply_budget).

A client that has read its replies can always get a further reply, even if the total limit is reached. So clients that
never read cannot block the others.
"""

import weakref
from collections import Counter, deque
from collections.abc import Callable, Mapping
from typing import Final

import zmq

from nokv.config import NodeConfig
from nokv.proto.replication.link import client_prefix
from nokv.proto.replication.memory import UnreadReplies

COUNTED_BYTES_MIN: Final = zmq.COPY_THRESHOLD
"""Only messages of at least this size are counted.

Smaller messages are copied into libzmq, which is faster than tracking them, and `router.client_send_hwm` limits their
number.
"""


class UnreadBytes:
    """The large messages that one router has passed to libzmq, until libzmq has sent or dropped them."""

    def __init__(self, config: NodeConfig, router: int, wake: Callable[[], None]) -> None:
        """Another thread calls `wake` when libzmq has released a message."""
        self._router: Final = router
        self._bytes_max: Final = config.node.buffer_bytes
        self._each_bytes_max: Final = min(config.router.client_queue_bytes_max, self._bytes_max // 4)
        self._wake: Final = wake

        self.bytes = 0
        self._by_client: Final = Counter[bytes]()
        self._released: Final[deque[tuple[bytes, int]]] = deque()
        # Creating a frame starts the thread in which pyzmq releases messages. The thread must start now, because it
        # needs file descriptors, and clients may later take all of them.
        zmq.Frame(bytes(1), copy=False)

    def accepts(self, client: bytes) -> bool:
        """Whether libzmq may get a large message for this client."""
        return self.bytes < self._bytes_max or client not in self._by_client

    def counted(self, client: bytes, message: bytes) -> zmq.Frame:
        """Wrap a message in a frame whose bytes count as unread until libzmq releases the frame."""
        view = memoryview(message)
        weakref.finalize(view, self._release, client, len(message)).atexit = False
        self._by_client[client] += len(message)
        self.bytes += len(message)
        return zmq.Frame(view, copy=False)

    def _release(self, client: bytes, size_bytes: int) -> None:
        self._released.append((client, size_bytes))
        self._wake()

    def update(self, queued_bytes: Mapping[bytes, int]) -> UnreadReplies:
        """Subtract the messages that libzmq has released, and return the report for the workers.

        `queued_bytes` has the bytes that wait for each client in the router's own queues.
        """
        while self._released:
            client, size_bytes = self._released.popleft()
            self.bytes -= size_bytes
            self._by_client[client] -= size_bytes
            if not self._by_client[client]:
                del self._by_client[client]
        unread = self._by_client + Counter(queued_bytes)
        is_full = unread.total() >= self._bytes_max
        behind_bytes = COUNTED_BYTES_MIN if is_full else self._each_bytes_max
        prefix = client_prefix(self._router)
        behind = frozenset(prefix + client for client, size_bytes in unread.items() if size_bytes >= behind_bytes)
        return UnreadReplies(self._router, behind, is_full)
