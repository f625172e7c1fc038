"""The links of a worker or manifest to the other processes of its node, which the loop uses like a single link. Each
process has a link to each router. A worker also has a link to the manifest, so that its requests for timestamps wake no
router.

- `nokv.proto.replication.link.by_link` decides which link gets which part of a message.
- A pass reads only the links that have data.
- Each link has its own queue, so a process that is down or does not read delays no message for another process.
"""

import select
from collections.abc import Sequence
from typing import Final

from nokv.config import NodeConfig, link_path, oracle_link_path, router_count
from nokv.proto.replication.link import MANIFEST, by_link, oracle_address, router_link, worker_identity
from nokv.router.link import Links

RETRY_MS: Final = 20
"""Time between two attempts to connect to a process that starts."""
NEVER_MS: Final = 1 << 30
"""A timeout that means that the process need not wake up for its links."""


class ProcessLinks:
    """The links of one process. A restarted process replaces the connections of its predecessor."""

    def __init__(self, config: NodeConfig, worker_id: int | None) -> None:
        """`worker_id` is None for the manifest."""
        self._routers: Final = router_count(config)
        self._linger_ms: Final = config.router.linger_ms
        self._poll: Final = select.epoll()
        self.fd: Final = self._poll.fileno()
        """Readable when there is something to receive."""
        self.behind = False
        """Whether more messages can be received, although `fd` may not be readable."""
        self._links: Final = Links(self._poll, waiting_max=config.router.link_hwm)
        if worker_id is None:
            own_name = MANIFEST
            self._links.listen(oracle_link_path(config), config.router.backlog)
        else:
            own_name, address = worker_identity(worker_id), oracle_address(worker_id)
            self._links.connect(address, oracle_link_path(config), own_name=address)
        for router in range(self._routers):
            self._links.connect(router_link(router), link_path(config, router), own_name=own_name)

    def look(self) -> int:
        """Connect if necessary. Returns the maximum number of milliseconds until the next call."""
        if self._links.down:
            self._links.reconnect()
        return RETRY_MS if self._links.down else NEVER_MS

    def receive(self, most: int) -> list[list[bytes]]:
        """Received messages. See Links.receive for `most`."""
        messages = self._links.receive(dict(self._poll.poll(0)), most)
        self.behind = bool(self._links.behind)
        for parts in messages:
            del parts[0]  # the addresses name the senders
        return messages

    def send(self, parts: Sequence[bytes]) -> bool:
        """Send (address, frames) pairs. Returns False if the share of any link was dropped."""
        taken = True
        for name, share in by_link(parts, self._routers).items():
            link = self._links.named.get(name)
            taken &= link is not None and link.send(share)
        return taken

    def close(self) -> None:
        """Send waiting messages within the linger time, and close."""
        self._links.close(self._linger_ms)
        self._poll.close()
