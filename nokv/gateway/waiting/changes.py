"""Reports changes of the collections for which commands wait. Each change of a collection writes its metadata, so one
watch of that key is enough.

Watches cost memory and idle requests here and in the nodes. So names beyond WATCHES_MAX, and names whose watch has
failed, are polled at a fixed total rate until they get a watch. Either way, the latest state is always reported.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from itertools import islice
from typing import Final, NamedTuple

from nokv import AsyncClient, NokvError
from nokv.gateway.data.layout import Kind, decode_metadata, stored_keys

WATCHES_MAX: Final = 512
"""Maximum number of watches of a gateway.

This is a small part of the waiting requests that a worker accepts from all clients.
"""
LINGER_S: Final = 5.0
"""How long an unused watch is kept. Workers of task queues block on the same keys again and again."""
POLL_KEYS: Final = 256
POLL_PAUSE_S: Final = 0.1
"""One page of POLL_KEYS names is read after each pause."""


class Content(NamedTuple):
    """What a name holds. `kind` is None if the name holds no collection."""

    kind: Kind | None = None
    length: int = 0


class Followed:
    """The latest known state of a name. Changes above `ts` will be reported."""

    __slots__ = ("content", "polled", "ts")

    def __init__(self, ts: int) -> None:
        self.ts = ts
        self.content: Content | None = None
        """The content at `ts`, or None if it is not known."""
        self.polled: bytes | None = b""
        """The record that the last poll has found."""


class Changes:
    """The followed names of one gateway. `on_change` is called with a name whenever a newer state of that name becomes
    known."""

    def __init__(self, db: AsyncClient, on_change: Callable[[bytes], None]) -> None:
        self._db: Final = db
        self._on_change: Final = on_change
        self.followed: Final[dict[bytes, Followed]] = {}
        self._watches: Final[dict[bytes, tuple[asyncio.Task[None], asyncio.Event]]] = {}
        """The task of each watch, and whether the watch is in use."""
        self._unused: Final[dict[bytes, asyncio.TimerHandle]] = {}
        self._polled: Final[OrderedDict[bytes, None]] = OrderedDict()
        self._poller: asyncio.Task[None] | None = None
        self._tasks: Final[set[asyncio.Task[None]]] = set()

    def follow(self, name: bytes, read_ts: int) -> None:
        """Begin to follow a name that was read at `read_ts`."""
        if name in self._unused:
            self._unused.pop(name).cancel()
            self._watches[name][1].set()
        else:
            self.followed[name] = Followed(read_ts)
            if not self._start_watch(name, read_ts):
                self._start_polling(name)

    def release(self, name: bytes) -> None:
        """Undo `follow`."""
        if name in self._watches:
            self._watches[name][1].clear()
            self._unused[name] = asyncio.get_running_loop().call_later(LINGER_S, self._drop_unused, name)
        else:
            del self._polled[name], self.followed[name]

    def learn(self, name: bytes, ts: int, content: Content) -> None:
        """Record the content of a followed name at a timestamp, unless a later one is known."""
        followed = self.followed[name]
        if ts > followed.ts:
            followed.ts = ts
            followed.content = content
            self._on_change(name)

    async def close(self) -> None:
        """End all tasks. REQUIRES: all names are released."""
        for name in list(self._unused):
            self._drop_unused(name)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _drop_unused(self, name: bytes) -> None:
        self._unused.pop(name).cancel()
        self._watches.pop(name)[0].cancel()
        del self.followed[name]

    def _start(self, work: Coroutine[object, object, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work, context=Context())  # without the deadline of any connection
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _start_watch(self, name: bytes, since: int) -> bool:
        if len(self._watches) >= WATCHES_MAX:
            if not self._unused:
                return False
            self._drop_unused(next(iter(self._unused)))
        is_used = asyncio.Event()
        is_used.set()
        self._watches[name] = self._start(self._watch(name, since, is_used)), is_used
        return True

    async def _watch(self, name: bytes, since: int, is_used: asyncio.Event) -> None:
        with suppress(NokvError):
            async with self._db.watch(stored_keys(name)[1], since=since) as changes:
                async for change in changes:
                    self.learn(name, change.commit_ts, _content_of(change.value))
                    await is_used.wait()  # pause an unused watch, so that changes of its key cause no requests
        await is_used.wait()
        del self._watches[name]
        self._start_polling(name)

    def _start_polling(self, name: bytes) -> None:
        self._polled[name] = None
        if self._poller is None or self._poller.done():
            self._poller = self._start(self._poll())

    async def _poll(self) -> None:
        while self._polled:
            await asyncio.sleep(POLL_PAUSE_S)
            names = list(islice(self._polled, POLL_KEYS))
            for name in names:
                self._polled.move_to_end(name)
            try:
                async with self._db.snapshot() as snapshot:
                    records = await snapshot.get_many([stored_keys(name)[1] for name in names])
                    ts = snapshot.ts
            except NokvError:
                continue
            for name in filter(self._polled.__contains__, names):
                followed = self.followed[name]
                record = records.get(stored_keys(name)[1])
                if record != followed.polled and ts > followed.ts:
                    followed.polled = record
                    self.learn(name, ts, _content_of(record))
                if self._start_watch(name, ts):
                    del self._polled[name]


def _content_of(record: bytes | None) -> Content:
    if record is None:
        return Content()
    metadata = decode_metadata(record)
    return Content(metadata.kind, metadata.length)
