"""The blocked commands of each key, in the order of their arrival.

A change wakes only as many commands as it can serve.

- Commands that want the same from a key share a queue: if one of them finds nothing, so would the others.
- The first commands of a queue are awake as long as the key has changed after the last read that found nothing. This is
  a comparison of timestamps, so the order in which reads and changes are reported does not matter.
- A command keeps its place until it ends. If it ends without taking an element, the next command is woken.
- Redis serves blocked commands before the command that follows a push. To give the same order, a read first waits for
  the woken commands of its keys (`wait_for_woken`).
"""

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from nokv import AsyncClient
from nokv.gateway.data.collection import Collection
from nokv.gateway.data.keyspace import Keyspace
from nokv.gateway.data.layout import Kind
from nokv.gateway.waiting.changes import Changes, Content
from nokv.gateway.waiting.handovers import Handovers

ATTEMPTS_MAX: Final = 128
"""Maximum number of attempts of one user's blocking commands that run at the same time.

Thousands of simultaneous attempts would all miss their deadlines, and be repeated.
"""
AWAKE_MAX: Final = 64
"""Maximum number of commands of one queue that are woken at the same time. They fit into one batch."""
ROUNDS_MAX: Final = 3
READ_DELAY_S_MAX: Final = 0.5
"""A read waits for woken commands for at most ROUNDS_MAX rounds and READ_DELAY_S_MAX.

The limits are needed because a busy key always has woken commands.
"""


class Want(NamedTuple):
    """What a command waits for."""

    kind: Kind
    detail: bytes = b""
    """For streams: the consumer group, or a digest of the request."""
    is_group: bool = False
    """Whether the command reads for a consumer group.

    Such a command must also wake when its stream is deleted, because it then gets an error.
    """


class Waiter:
    """One blocked command. `destinations` are the keys that it writes without waiting on them."""

    __slots__ = ("awake", "changing", "destinations", "has_tried", "keys", "want")

    def __init__(self, want: Want, destinations: Sequence[bytes]) -> None:
        self.want: Final = want
        self.destinations: Final = destinations
        self.keys: Final[list[bytes]] = []
        self.awake: Final = asyncio.Event()
        self.changing: set[bytes] = set()
        """The keys that this woken command may change. Reads of these keys wait for `has_tried`."""
        self.has_tried: Final = asyncio.Event()


class _Queue:
    __slots__ = ("empty_ts", "served", "waiters")

    def __init__(self) -> None:
        self.waiters: Final[OrderedDict[Waiter, None]] = OrderedDict()
        self.empty_ts = 0
        """The timestamp of the latest read that found nothing."""
        self.served = 0
        """The number of commands that have got a result since `empty_ts`.

        If the number of available elements is unknown, `served` + 1 commands are woken, so the number of woken commands
        doubles with each round.
        """


class Waiters:
    """The blocked commands of one gateway."""

    def __init__(self, db: AsyncClient) -> None:
        self._queues: Final[dict[bytes, dict[Want, _Queue]]] = {}
        self._woken: Final[dict[bytes, set[Waiter]]] = {}
        self.admission: Final = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(ATTEMPTS_MAX))
        self.changes: Final = Changes(db, self._wake_all_queues)
        self.handovers: Final = Handovers()

    def found_nothing(self, waiter: Waiter, keys: Iterable[bytes], read_ts: int) -> None:
        """Let a command wait for changes above `read_ts`.

        The first call appends the command to the queues of its keys.
        """
        for key in keys:
            if key not in self._queues:
                self._queues[key] = {}
                self.changes.follow(key, read_ts)
            queue = self._queues[key].setdefault(waiter.want, _Queue())
            if waiter not in queue.waiters:
                queue.waiters[waiter] = None
                waiter.keys.append(key)
            queue.empty_ts = max(queue.empty_ts, read_ts)
            queue.served = 0
            self._wake(key, waiter.want, queue)

    def remove(self, waiter: Waiter, *, was_served: bool) -> None:
        """Remove a command that has ended."""
        self.tried(waiter)
        for key in waiter.keys:
            queues = self._queues[key]
            queue = queues[waiter.want]
            del queue.waiters[waiter]
            if queue.waiters:
                queue.served += was_served
                self._wake(key, waiter.want, queue)
                continue
            del queues[waiter.want]
            if not queues:
                del self._queues[key]
                self.changes.release(key)

    def tried(self, waiter: Waiter) -> None:
        """Record that the attempt of a command has ended."""
        for key in waiter.changing:
            self._woken[key].remove(waiter)
            if not self._woken[key]:
                del self._woken[key]
        waiter.changing.clear()
        waiter.awake.clear()
        waiter.has_tried.set()

    async def wait_for_woken(self, keys: Sequence[bytes]) -> None:
        """Wait for the attempts of woken commands that may change these keys, and of those that they wake."""
        if not self._woken or self._woken.keys().isdisjoint(keys):
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(READ_DELAY_S_MAX):
                for _ in range(ROUNDS_MAX):
                    for waiter in {waiter for key in keys for waiter in self._woken.get(key, ())}:
                        await waiter.has_tried.wait()

    def committed(self, store: Keyspace) -> None:
        """Learn of a commit of this gateway, before a watch reports it."""
        if not (followed := self.changes.followed):
            return
        for name in store.loaded():
            if name in followed and (commit_ts := store.tx.commit_ts):
                if not isinstance(value := store.value(name), Collection):
                    self.changes.learn(name, commit_ts, Content())
                elif value.is_changed:
                    self.changes.learn(name, commit_ts, Content(value.kind, value.length))

    def _wake_all_queues(self, key: bytes) -> None:
        for want, queue in self._queues.get(key, {}).items():
            self._wake(key, want, queue)

    def _wake(self, key: bytes, want: Want, queue: _Queue) -> None:
        followed = self.changes.followed[key]
        content = followed.content
        if followed.ts <= queue.empty_ts or not (content is None or content.kind is want.kind or want.is_group):
            return
        count = queue.served + 1 if content is None or want.kind is Kind.STREAM else content.length
        for waiter in islice(queue.waiters, min(count, AWAKE_MAX)):
            # Reads wait only for commands that may change a key, which XREAD does not.
            if not waiter.awake.is_set() and (want.kind is not Kind.STREAM or want.is_group):
                waiter.changing = {key, *waiter.destinations}
                waiter.has_tried.clear()
                for changed in waiter.changing:
                    self._woken.setdefault(changed, set()).add(waiter)
            waiter.awake.set()
