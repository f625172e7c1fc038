"""Connections by function call, for a blocking client and nodes in the same process (stores in memory, simulators).

They use the handshake, frames and request ids of real connections, so the client above cannot tell the difference. An
answer that `exchange` does not return will never come, and the request ends with a timeout. `BlockingNet` chooses
between these connections and sockets.
"""

import time
from collections.abc import Sequence

from nokv.client.connections.connection import BlockingConnection, BlockingDial, Endpoint
from nokv.client.connections.latch import Latch
from nokv.client.connections.link import UNSENT, Answer, Link, LinkState, Session, request_frame
from nokv.client.connections.net import AnswerSlot, NetSettings, Request
from nokv.client.errors import NokvError


class DirectConnections:
    """The connections of one thread."""

    def __init__(self, settings: NetSettings, session: Session, dial: BlockingDial, closed: Latch) -> None:
        # Constant
        self._closed = closed
        self._settings = settings
        self._session = session
        self._dial = dial

        # Volatile
        self._next_id = 0
        self._nodes: dict[str, tuple[Link, BlockingConnection | None]] = {}

    def exchange(self, requests: Sequence[Request]) -> list[Answer]:
        """Send requests and return all answers."""
        slots: list[AnswerSlot] = []
        started: list[tuple[Link, int]] = []
        last_due = 0.0
        try:
            for endpoint, kind, region_id, body, due, trace in requests:
                slot = AnswerSlot()
                slots.append(slot)
                link = self._connect(endpoint)
                if not link.usable():
                    slot.set_result((UNSENT, str(link.refusal).encode()))
                    continue
                self._next_id += 1
                frame = request_frame(self._next_id, kind, region_id, body, due - time.monotonic(), trace)
                link.add(self._next_id, frame, slot, due)
                started.append((link, self._next_id))
                last_due = max(last_due, due)
            for link, connection in list(self._nodes.values()):
                _flush(link, connection)
            if not all(slot.done() for slot in slots):
                self._time_out(last_due)
        finally:
            for link, request_id in started:
                link.forget(request_id)
        return [slot.answer for slot in slots if slot.answer is not None]

    def refusal(self, endpoint: Endpoint) -> NokvError | None:
        """Why the node cannot be used at all, or None."""
        node = self._nodes.get(endpoint.address)
        return node[0].refusal if node is not None and node[0].state is LinkState.REFUSED else None

    def close(self) -> None:
        """Close all connections."""
        for link, connection in self._nodes.values():
            link.lose("the client was closed")
            if connection is not None:
                connection.close()
        self._nodes.clear()

    def _connect(self, endpoint: Endpoint) -> Link:
        """The link to a node, or a new one if the last is lost."""
        node = self._nodes.get(endpoint.address)
        if node is not None and (node[0].usable() or node[0].state is LinkState.REFUSED):
            return node[0]
        self._next_id += 1
        handshake_due = time.monotonic() + self._settings.connect_timeout_s
        link = Link(endpoint.address, self._session, hello_id=self._next_id, handshake_due=handshake_due)
        connection: BlockingConnection | None = None
        try:
            connection = self._dial(endpoint)
            link.feed(connection.exchange(link.hello_message()))
        except ConnectionError as error:
            link.lose(str(error))
        self._nodes[endpoint.address] = link, connection
        return link

    def _time_out(self, until: float) -> None:
        """Wait until the requests without an answer are due, and end them."""
        if self._closed.wait(max(0.0, until - time.monotonic())):
            self.close()
            return
        for link, _ in self._nodes.values():
            link.expire(max(until, time.monotonic()))


def _flush(link: Link, connection: BlockingConnection | None) -> None:
    try:
        for message in link.take():
            assert connection is not None, "a link without a connection is lost and has nothing to send"
            link.feed(connection.exchange(message))
    except ConnectionError as error:
        link.lose(str(error))
