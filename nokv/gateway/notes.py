"""Exchanges notes (nokv.proto.notes) with other gateways. Each request goes to several nodes and waits for a majority,
so a failed node neither loses a note nor delays a command. If no majority answers, a read may miss notes, but no call
fails."""

import asyncio
import os
from itertools import count
from typing import Final

from nokv import AsyncClient
from nokv.proto.notes import NOTES_BYTES_MAX, NoteReply, NoteRequest

NODES_MAX: Final = 5
TIMEOUT_S: Final = 1.0
NOTE_BYTES_MAX: Final = NOTES_BYTES_MAX // 4


class Notes:
    """Writes and reads notes as one author.

    Each value begins with a rising number, so that a reader can find the latest value even if a node has missed it.
    """

    def __init__(self, db: AsyncClient) -> None:
        self._db: Final = db
        self._author: Final = os.urandom(12)
        self._versions: Final = count()
        self._tasks: Final[set[object]] = set()

    async def write(self, subject: bytes, value: bytes, ttl_s: float) -> None:
        """Replace this gateway's note on a subject, unless the value is too large."""
        if len(value := next(self._versions).to_bytes(8) + value) <= NOTE_BYTES_MAX:
            await self._ask(NoteRequest(subject, self._author, value, int(ttl_s * 1000)))

    async def read(self, subject: bytes) -> list[bytes]:
        """The note of each other gateway on a subject."""
        replies = await self._ask(NoteRequest(subject, self._author))
        latest = dict(sorted(note for reply in replies for note in reply.notes.items()))
        return [value[8:] for value in latest.values()]

    async def _ask(self, request: NoteRequest) -> list[NoteReply]:
        cluster = self._db.cluster
        replies = list[NoteReply]()
        nodes = cluster.known_nodes()[:NODES_MAX]
        pending = {asyncio.create_task(cluster.exchange_note(node, request, TIMEOUT_S)) for node in nodes}
        # Collect the errors of the requests that outlast this call, because the client may be closed before they end.
        late = asyncio.gather(*pending, return_exceptions=True)
        self._tasks.add(late)
        late.add_done_callback(self._tasks.discard)
        while pending and 2 * len(replies) <= len(nodes):
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            replies += filter(None, (task.result() for task in done))
        return replies
