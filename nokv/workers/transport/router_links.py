"""The links of a worker or manifest to several routers, which the loop uses like a single link.

- `nokv.proto.replication.link.by_router` decides which router gets which part of a message.
- A pass reads only the links that have data, and sends at most one message to each router.
- Each link has its own queue, so a router that is down or does not read delays no message for another router.
"""

import select
from collections.abc import Callable, Sequence
from typing import Final

from nokv.proto.replication.link import by_router
from nokv.router.link import NEVER_MS, LinkEnd


class RouterLinks:
    """One link to each router. See LinkEnd for the methods."""

    def __init__(self, routers: int, connect: Callable[[int, select.epoll], LinkEnd]) -> None:
        """`connect` opens the link to the router with an index, and registers it with the given epoll."""
        self._poll: Final = select.epoll()
        self._ends: Final = [connect(router, self._poll) for router in range(routers)]
        self.fd: Final = self._poll.fileno()
        self.behind = False
        self._all_connected = False

    def look(self) -> int:
        if self._all_connected:
            return NEVER_MS
        wait_ms = min(end.look() for end in self._ends)
        self._all_connected = wait_ms == NEVER_MS
        return wait_ms

    def receive(self, most: int) -> list[list[bytes]]:
        """Each link with data gets an equal share of `most`, but at least one message."""
        ready = dict(self._poll.poll(0, len(self._ends)))
        ends = [end for end in self._ends if end.socket_fd in ready or (self.behind and end.behind)]
        messages: list[list[bytes]] = []
        self.behind = False
        for end in ends:
            messages += end.receive(max(1, most // len(ends)))
            self.behind |= end.behind
            self._all_connected &= end.socket_fd >= 0
        return messages

    def send(self, parts: Sequence[bytes]) -> bool:
        """Returns False if the share of any router was dropped."""
        taken = True
        for router, share in by_router(parts, len(self._ends)).items():
            taken &= self._ends[router].send(share)
        return taken

    def close(self) -> None:
        for end in self._ends:
            end.close()
        self._poll.close()
