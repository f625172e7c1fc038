"""Resets the objects of a client in the child of a fork, so that the child can use the client at once.

Servers such as gunicorn and Celery import a program, with its client, and then fork a process for each worker. In the
child only the forking thread exists. Sockets and event loops still belong to the parent, a lock may be held by a thread
that does not exist, and ids from a copied generator would occur twice.

- `begin_anew` sets the volatile fields as in a new object. What the client has learned about the cluster stays.
- uWSGI and other programs in C fork without running Python's hooks. So each call begins with `notice_fork`, which
  compares the process id.
- The child never touches what belongs to the parent, not even to close it. So the old fields stay referenced, because
  the finalizers of event loops and tasks would touch the parent's resources.
"""

import gc
import os
import threading
from collections.abc import Callable
from typing import Final
from weakref import WeakSet


class Forkable:
    """An object with fields that are of no use after a fork.

    A compiled class gets its support for weak references from this base class, so this module must not be compiled.
    """

    def begin_anew(self) -> None:
        """Reset the fields that belong to the parent process, as in a new object. This method runs in the child, before
        the program uses a client there. It must not make another Forkable."""
        raise NotImplementedError


class ForkNotice(Forkable):
    """Calls a method in the child of each fork, for an object that cannot be a Forkable because it has no hash."""

    def __init__(self, method: Callable[[], None]) -> None:
        self._method = method
        restart_after_fork(self)

    def begin_anew(self) -> None:
        """See Forkable."""
        self._method()


_watched: Final[WeakSet[Forkable]] = WeakSet()
_inherited: Final[list[object]] = []
_first_pid: Final = os.getpid()
_pid = _first_pid
"""The process to which the fields of the watched objects belong."""
_restarts: Final[dict[int, threading.RLock]] = {}
"""A separate lock for each process id, because a thread of the parent may have held its lock during the fork."""


def restart_after_fork(owner: Forkable) -> None:
    """Call `owner.begin_anew()` in the child of each fork."""
    # Handle an unnoticed fork before adding `owner`. Otherwise `owner` would be reset later, although the child has
    # created it.
    notice_fork()
    _watched.add(owner)


def notice_fork() -> None:
    """Reset all objects if this is the child of a fork and they were not reset yet."""
    if os.getpid() != _pid:
        with _restarts.setdefault(os.getpid(), threading.RLock()):
            if os.getpid() != _pid:  # another thread may have been faster
                _restart_all()


def leave_to_parent(*things: object) -> None:
    """Keep objects that the child has inherited, so that they are never finalized here."""
    _inherited.extend(things)


def is_forked() -> bool:
    """Whether this process was forked after the client library was loaded."""
    return os.getpid() != _first_pid


def _restart_all() -> None:
    global _pid
    for owner in list(_watched):
        # The fields of a compiled class are in no `__dict__`, but the garbage collector knows them.
        leave_to_parent(dict(getattr(owner, "__dict__", {})), gc.get_referents(owner))
        owner.begin_anew()
    _pid = os.getpid()


if hasattr(os, "register_at_fork"):  # Windows cannot fork
    os.register_at_fork(after_in_child=notice_fork)
