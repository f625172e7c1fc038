"""Which of the threads or tasks that share a lock object has the lock. `_async/lock.py` sends the requests."""

import os
from collections.abc import Callable
from typing import Generic, NamedTuple, TypeVar
from weakref import WeakKeyDictionary, ref

from nokv.client.errors import UsageError
from nokv.proto.region import printable
from nokv.recipes.leases.lease_terms import LeaseState
from nokv.recipes.leases.local_line import LocalLine, Place
from nokv.recipes.leases.lock_layout import LockKeys

L = TypeVar("L", bound=LeaseState)


class Holding(NamedTuple, Generic[L]):
    """One acquisition."""

    lease: L
    turn: Place
    caller: "ref[object]"
    """The thread or task that has acquired the lock."""
    context: object


class LockState(Generic[L]):
    """The users of one lock object."""

    def __init__(self, keys: LockKeys, caller: Callable[[], object]) -> None:
        """`caller` returns the thread or task that runs."""
        self._keys = keys
        self._caller = caller
        self._turns: dict[int, LocalLine] = {}
        """The calls of `acquire` and the holder, by process id. Only the first one uses the store."""
        self._holding: Holding[L] | None = None
        self._replaced: WeakKeyDictionary[object, Holding[L]] = WeakKeyDictionary()
        """Threads or tasks that have lost the lock to another user of this object, and have not released it yet."""

    @property
    def is_held(self) -> bool:
        """Whether this object has the lock, as far as it knows without a request. False soon after it was lost."""
        holding = self._own()
        return holding is not None and holding.lease.is_held

    @property
    def token(self) -> int:
        """The fencing token: higher than those of all earlier holders. Pass it to other systems with each write. They
        should refuse a token that is lower than one they have seen.

        Raises:
            LeaseLostError: the lock was lost.
            UsageError: this object does not have the lock.
        """
        lease = self._taken().lease
        if not lease.is_held:
            raise lease.lost()
        return int(lease.taken_ts)

    def _local_turns(self) -> LocalLine:
        return self._turns.setdefault(os.getpid(), LocalLine())

    def _replace(self, holding: Holding[L], turns: LocalLine) -> None:
        """End a holding whose lease was lost. Its caller must not mistake the next holding for its own."""
        with turns.lock:
            if self._holding is holding and not holding.lease.is_inherited:
                holding.lease.stop()
                if (caller := holding.caller()) is not None:
                    self._replaced[caller] = holding
                self._holding = None
                turns.remove(holding.turn)

    def _own(self) -> Holding[L] | None:
        """The holding that the caller means."""
        return self._replaced.get(self._caller(), self._holding) if self._replaced else self._holding

    def _taken(self) -> Holding[L]:
        holding = self._own()
        if holding is None:
            raise UsageError(f"this object does not hold the lock {printable(self._keys.lock)}: call acquire() first")
        return holding
