"""Building blocks for programs: a local copy of a space, locks, the election of a leader, a registry, and a
queue of jobs.

    from nokv.recipes import CachedSpace

    with CachedSpace(db.space(b"price:", key=nokv.Utf8(), value=nokv.Json(float))) as prices:
        prices["tea"]                       # a read from a dict

Each class has a twin for asyncio, whose name begins with `Async`. The twin of `work` is `async_work`.
docs/recipes.md has examples and guarantees.

Modules
-------
_async/           the recipes themselves, and their parts: leases, lines of waiters, claims of jobs, retries
_sync/            the same for threads, generated from _async by `ops/unasync.py`
arguments         the checks of clients, transactions and delays
async_helper      a background task
blocking_helper   the twin for threads
claims            the claims of jobs as workers read and request them
cron              the times of a schedule
local_copy        a dict that only its owner changes
local_line        the order of the waiters within a process
queue_layout      the keys of a queue, and its rules for jobs that fail
sigterm           notices SIGTERM during a block
slots             which thread or task of `work` asks which queue

The recipes use only the public methods of the client.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from nokv.recipes._async.cached_space import AsyncCachedSpace as AsyncCachedSpace
    from nokv.recipes._async.job import AsyncJob as AsyncJob
    from nokv.recipes._async.lock import AsyncElection as AsyncElection
    from nokv.recipes._async.lock import AsyncLock as AsyncLock
    from nokv.recipes._async.queue import AsyncQueue as AsyncQueue
    from nokv.recipes._async.registration import AsyncRegistration as AsyncRegistration
    from nokv.recipes._async.worker import async_work as async_work
    from nokv.recipes._sync.cached_space import CachedSpace as CachedSpace
    from nokv.recipes._sync.job import Job as Job
    from nokv.recipes._sync.lock import Election as Election
    from nokv.recipes._sync.lock import Lock as Lock
    from nokv.recipes._sync.queue import Queue as Queue
    from nokv.recipes._sync.registration import Registration as Registration
    from nokv.recipes._sync.worker import work as work
    from nokv.recipes.errors import LeaseLostError as LeaseLostError
    from nokv.recipes.queue_layout import DeadJob as DeadJob
    from nokv.recipes.queue_layout import Schedule as Schedule

_HOME_OF: Final = {
    "AsyncCachedSpace": "nokv.recipes._async.cached_space",
    "AsyncElection": "nokv.recipes._async.lock",
    "AsyncJob": "nokv.recipes._async.job",
    "AsyncLock": "nokv.recipes._async.lock",
    "AsyncQueue": "nokv.recipes._async.queue",
    "AsyncRegistration": "nokv.recipes._async.registration",
    "CachedSpace": "nokv.recipes._sync.cached_space",
    "DeadJob": "nokv.recipes.queue_layout",
    "Election": "nokv.recipes._sync.lock",
    "Job": "nokv.recipes._sync.job",
    "LeaseLostError": "nokv.recipes.errors",
    "Lock": "nokv.recipes._sync.lock",
    "Queue": "nokv.recipes._sync.queue",
    "Registration": "nokv.recipes._sync.registration",
    "async_work": "nokv.recipes._async.worker",
    "work": "nokv.recipes._sync.worker",
    "Schedule": "nokv.recipes.queue_layout",
}

if not TYPE_CHECKING:  # type checkers take the names from the imports above
    __all__ = list(_HOME_OF)


def __getattr__(name: str) -> object:
    """Load a public name on first use (PEP 562), so that programs with threads need no asyncio."""
    home = _HOME_OF.get(name)
    if home is None:
        raise AttributeError(f"module 'nokv.recipes' has no attribute {name!r}")
    found: object = getattr(import_module(home), name)
    globals()[name] = found
    return found


def __dir__() -> list[str]:
    """Public names, loaded or not."""
    return sorted(_HOME_OF)
