"""Resets the objects of a client in the child of a fork, so that the child can use the client at once.

Servers such as gunicorn and Celery import a program, with its client, and then fork a process for each worker. In the
child only the forking thread exists. Sockets and event loops still belong to the parent, a lock may be held by a thread
that does not exist, and ids from a copied generator would occur twice.

- `begin_anew` sets the volatile fields as in a new object. What the client has learned about the cluster stays.
- The child never touches what belongs to the parent, not even to close it. So the old fields stay referenced, because
  the finalizers of event loops and tasks would touch the parent's resources.
"""

import gc
import os
from typing import Final
from weakref import WeakSet


class Forkable:
    """An object with fields that are of no use after a fork.

    A compiled class gets its support for weak references from this base class, so this module must stay Python.
    """

    def begin_anew(self) -> None:
        """Set these fields as in a new object. Runs in the child, before the program continues there."""
        raise NotImplementedError


_watched: "Final[WeakSet[Forkable]]" = WeakSet()
_inherited: Final[list[object]] = []
_forks: Final[list[int]] = []


def restart_after_fork(owner: Forkable) -> None:
    """Call `owner.begin_anew()` in the child of each fork."""
    _watched.add(owner)


def leave_to_parent(*things: object) -> None:
    """Keep objects that the child has inherited, so that they are never finalized here."""
    _inherited.extend(things)


def is_forked() -> bool:
    """Whether this process was forked after the client library was loaded."""
    return bool(_forks)


def _restart_all() -> None:
    _forks.append(os.getpid())
    for owner in list(_watched):
        # The fields of a compiled class are in no `__dict__`, but the garbage collector knows them.
        leave_to_parent(dict(getattr(owner, "__dict__", {})), gc.get_referents(owner))
        owner.begin_anew()


if hasattr(os, "register_at_fork"):  # Windows cannot fork
    os.register_at_fork(after_in_child=_restart_all)
