"""Lets Sentinel clients find a gateway, and leave it when its machine falls silent. Each gateway is a sentinel that
names itself as the master, and learns from notes which other gateways are alive.

- Only a gateway whose notes have been seen can be announced as silent.
- A gateway measures the silence of another gateway by counting its own reads of the notes, and reads only while it
  reaches a quorum. So its own outage or pause causes no announcement.
- Events go only to the subscribers of this gateway, because every other gateway sends its own.
"""

import asyncio
from collections.abc import Mapping
from typing import Final

import msgspec

from nokv.gateway.call import Services, SessionState
from nokv.gateway.notes import Notes
from nokv.gateway.security.users import Users

SUBJECT: Final = b"gateways"
ROUND_S: Final = 1.0
NOTE_TTL_S: Final = 3.0
SILENT_ROUNDS: Final = 7
"""A gateway is announced as silent after this many reads have missed its note.

These reads take longer than the reader needs to notice that it has itself lost the quorum. So a reader that is cut off
does not blame the other gateways.
"""


class Peer(msgspec.Struct, array_like=True, frozen=True):
    """The note of a gateway."""

    run_id: str
    address: tuple[str, int]
    names: list[str]
    """The master names under which clients may use this gateway.

    If the list is empty, its silence causes no +switch-master event, which would make ioredis reconnect.
    """
    has_stopped: bool = False


class Peers:
    """Watches the other gateways for the gateway at `address`, and keeps `Identity.replicas` current."""

    def __init__(
        self, services: Services, users: Users, sessions: Mapping[int, SessionState], address: tuple[str, int]
    ) -> None:
        self._identity = services.identity
        self._channels = services.channels
        self._users = users
        self._sessions = sessions
        self._address = services.identity.address or address
        self._notes: Final = Notes(services.channels.db)
        self._known: dict[str, tuple[Peer, int]] = {}
        """The other gateways by run id, each with the number of consecutive reads that have missed its note."""

    async def follow(self) -> None:
        """Exchange notes until the task is cancelled.

        The last note says that this gateway has stopped, so that other gateways do not announce it as silent. The
        clients of a stopped gateway need no such event, because their connections are closed.
        """
        try:
            while True:
                await self.exchange()
                await asyncio.sleep(ROUND_S)
        finally:
            if self._identity.sentinels or self._identity.sentinel_hosts:
                await self._write(has_stopped=True)

    async def exchange(self) -> None:
        """Renew this gateway's note, read the others, and announce the changes."""
        identity = self._identity
        is_needed = identity.sentinels or identity.sentinel_hosts or self._channels.subscribers
        if not (is_needed and self._users.reaches_quorum):
            self._known = {run_id: (peer, 0) for run_id, (peer, _) in self._known.items() if is_needed}
            return

        await self._write(has_stopped=False)
        peers = [msgspec.msgpack.decode(note, type=Peer) for note in await self._notes.read(SUBJECT)]
        silent = self._count_misses(peers)

        serving = {peer.address for peer in peers if not peer.has_stopped}
        listed_before = set(identity.replicas)
        identity.replicas[:] = [address for address in identity.sentinels if address in serving]
        added = set(identity.replicas) - listed_before
        down = {peer.address for peer in silent if peer.address in identity.sentinels} - serving
        await self._announce_changes(added, down, silent)

    def _count_misses(self, seen: list[Peer]) -> list[Peer]:
        """Record a read of the notes. Returns the gateways that have just become silent, and forgets them."""
        known = {run_id: (peer, missed + 1) for run_id, (peer, missed) in self._known.items()}
        known |= {peer.run_id: (peer, 0) for peer in seen}
        self._known = {
            run_id: (peer, missed)
            for run_id, (peer, missed) in known.items()
            if missed < SILENT_ROUNDS and not peer.has_stopped
        }
        return [peer for peer, missed in known.values() if missed == SILENT_ROUNDS]

    async def _announce_changes(
        self, added: set[tuple[str, int]], down: set[tuple[str, int]], silent: list[Peer]
    ) -> None:
        for name in self._identity.sentinel_names:  # node-redis updates its replicas after +slave and +sdown
            for channel, addresses in (b"+slave", added), (b"+sdown", down):
                for host, port in addresses:
                    await self._announce(channel, f"slave {host}:{port} {host} {port} @ {name}")
            for host, port in {peer.address for peer in silent if name in peer.names}:
                await self._announce(b"+switch-master", f"{name} {host} {port}")

    async def _write(self, *, has_stopped: bool) -> None:
        names = list(self._identity.sentinel_names) if self._identity.sentinel_hosts else []
        note = Peer(self._identity.run_id, self._address, names, has_stopped)
        await self._notes.write(SUBJECT, msgspec.msgpack.encode(note), NOTE_TTL_S)

    async def _announce(self, channel: bytes, text: str) -> None:
        """Send an event. It ends with the master's address, which depends on the connection."""
        subscribed = [session for session in self._sessions.values() if session.subscriber.topics]
        for host, port in {self._identity.address_for(session) for session in subscribed}:
            group = {one.subscriber for one in subscribed if self._identity.address_for(one) == (host, port)}
            await self._channels.deliver(channel, f"{text} {host} {port}".encode(), only=group)
