"""The links of a worker or manifest to the other processes of its node, which the loop uses like a single link. Each
process has a link to each router. A worker also has a link to the manifest, so that its requests for timestamps wake no
router.

- `nokv.proto.replication.link.by_link` decides which link gets which part of a message.
- The loop waits for the links and for its own descriptors with one system call.
- A pass reads only the links that have data.
- Each link has its own queue, so a process that is down or does not read delays no message for another process.
"""

from collections.abc import Sequence
from typing import Final

from nokv.config import NodeConfig, link_path, oracle_link_path, router_count
from nokv.proto.replication.link import MANIFEST, by_link, oracle_address, router_link, worker_identity
from nokv.router.link import Links
from nokv.system.polling import READABLE, new_poller

RETRY_MS: Final = 20
"""Time between two attempts to connect to a process that starts."""
READY_MAX: Final = 32
"""Maximum number of ready descriptors in one pass. The other descriptors come first in the next pass."""


class ProcessLinks:
    """The links of one process. A restarted process replaces the connections of its predecessor."""

    def __init__(self, config: NodeConfig, worker_id: int | None) -> None:
        """`worker_id` is None for the manifest."""
        self._routers: Final = router_count(config)
        self._linger_ms: Final = config.router.linger_ms
        self._poll: Final = new_poller()
        self.fd: Final = -1
        """Stands for all links in the result of `wait`. No real descriptor has this number."""
        self._watched: Final[set[int]] = set()
        self.has_unsent = False
        """Whether a link may have messages that the other process has not accepted yet."""
        self._ready: dict[int, int] = {}
        self._links: Final = Links(self._poll, waiting_max=config.router.link_hwm)
        if worker_id is None:
            own_name = MANIFEST
            self._links.listen(oracle_link_path(config), config.router.backlog)
        else:
            own_name = worker_identity(worker_id)
            address = oracle_address(worker_id)
            self._links.connect(address, oracle_link_path(config), own_name=address)
        for router in range(self._routers):
            self._links.connect(router_link(router), link_path(config, router), own_name=own_name)

    def watch(self, fd: int, *, wakes: bool = True) -> None:
        """Set whether a readable descriptor of the caller ends a `wait`."""
        if fd not in self._watched:
            self._watched.add(fd)
            self._poll.register(fd, 0)
        self._poll.modify(fd, READABLE if wakes else 0)

    def wait(self, timeout_ms: int) -> dict[int, int]:
        """Connect if necessary, and wait for a message or a watched descriptor. Returns descriptor -> events."""
        links = self._links
        if links.down:
            links.reconnect()
            timeout_ms = min(timeout_ms, RETRY_MS)
        ready = self._ready = dict(self._poll.poll(0 if links.behind else timeout_ms / 1000, READY_MAX))
        if links.behind or not self._watched.issuperset(ready):
            ready[self.fd] = READABLE
        return ready

    def receive(self, most: int) -> list[list[bytes]]:
        """The messages of the links that the last `wait` has found ready. See Links.receive for `most`."""
        messages = self._links.receive(self._ready, most)
        for parts in messages:
            del parts[0]  # the addresses name the senders
        return messages

    def send(self, parts: Sequence[bytes]) -> bool:
        """Send (address, frames) pairs. Returns False if the share of any link was dropped."""
        taken = True
        for name, share in by_link(parts, self._routers).items():
            link = self._links.named.get(name)
            taken &= link is not None and link.send(share)
            if link is not None and link.waiting:
                self.has_unsent = True
        return taken

    def unsent_bytes(self) -> dict[bytes, int]:
        """The bytes that wait, for each link that has any."""
        unsent = {name: link.waiting_bytes for name, link in self._links.named.items() if link.waiting}
        self.has_unsent = bool(unsent)
        return unsent

    def close(self) -> None:
        """Send waiting messages within the linger time, and close."""
        self._links.close(self._linger_ms)
        self._poll.close()
