"""The order of the threads or tasks of one process that wait for the same thing. Only the first one sends requests."""

import math
import os
import threading
from bisect import insort
from collections.abc import Callable
from operator import attrgetter
from typing import Final, NamedTuple
from weakref import WeakValueDictionary


class Blocked(NamedTuple):
    """Why a resource was not taken."""

    read_ts: int
    retry_s: float = math.inf
    """Seconds after `read_ts` at which the resource may be free without a write."""
    is_soon: bool = False
    """Whether the resource is blocked only by the marker of an expired lease. The caller then waits `retry_s` even
    beyond its timeout."""
    is_reserved: bool = False
    """Whether the resource is free, but others wait for it."""
    repair_s: float = math.inf
    """Seconds between the calls of `Resource.repair` during the wait."""


class Joined(NamedTuple):
    """The leader has added a ticket, because the resource was not free."""

    ticket: bytes
    ts: int


class Place(NamedTuple):
    """A waiter. Lower keys come first, and `wake` is called when the waiter becomes the first or second one."""

    key: bytes
    wake: Callable[[], None]


class LocalLine:
    """Waiters in the order of their keys. Any thread may use it."""

    def __init__(self) -> None:
        self._places: list[Place] = []
        self.lock = threading.RLock()
        """Protects the line, and also the callers' state that must change together with the line."""

    def add(self, place: Place) -> None:
        """Add a waiter."""
        with self.lock:
            insort(self._places, place, key=attrgetter("key"))

    def remove(self, place: Place) -> None:
        """Remove a waiter if it is present, and wake the first two."""
        with self.lock:
            if place in self._places:
                self._places.remove(place)
            front = self._places[:2]
        for waiter in front:
            waiter.wake()

    def is_first(self, place: Place) -> bool:
        """Whether no waiter comes before this one."""
        return self._places[:1] == [place]

    def is_first_or_second(self, place: Place) -> bool:
        """Whether at most one waiter comes before this one."""
        return place in self._places[:2]

    def keys_of_waiters(self) -> list[bytes]:
        """The keys of all waiters."""
        with self.lock:
            return [place.key for place in self._places]


_lines: Final[WeakValueDictionary[tuple[int, int, bytes], LocalLine]] = WeakValueDictionary()


def line_of(client: object, prefix: bytes) -> LocalLine:
    """The line of the waiters in this process that use the same client and prefix.

    Threads that race here may get two lines. That costs requests, but the store still orders the waiters.
    """
    return _lines.setdefault((os.getpid(), id(client), prefix), LocalLine())
