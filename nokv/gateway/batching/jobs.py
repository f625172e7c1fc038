"""A job is what one connection executes at a time: a command, a part of a pipeline, a MULTI block or a script. It
declares its keys and what it does with them, so that it can share a transaction with other jobs."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Hashable, Sequence
from enum import Enum
from typing import Final

import nokv
from nokv.gateway.batching.draining import growth_of
from nokv.gateway.call import Request, SessionState
from nokv.gateway.data.keyspace import Keyspace
from nokv.gateway.resp import Reply


class Access(Enum):
    """What a job does with its keys. Most values allow a transaction with fewer round trips."""

    GET = "it only returns the strings that its requests name"
    READ = "it changes nothing"
    OVERWRITE = "it only publishes messages and sets strings, whatever the keys hold"
    ELEMENTS = "it reads and writes elements of collections, and does not need the time"
    COUNTERS = "it only adds integers to strings"
    UPDATE = "it reads and writes anything"
    SCRIPT = "it may also use other keys, and may take long"


class Job:
    """Requests of one connection.

    Args:
        check: raises CommandError or ConnectionError if the job must not start any more.
        run: executes the requests on the loaded keys. It is called again if the transaction is repeated, which discards
            the changes of the earlier call.
        is_block: whether the requests are a MULTI block.
    """

    def __init__(
        self,
        session: SessionState,
        requests: Sequence[Request],
        keys: Sequence[bytes],
        access: Access,
        check: Callable[[], None],
        run: Callable[[Keyspace], Awaitable[list[Reply]]],
        *,
        is_block: bool = False,
    ) -> None:
        self.session: Final = session
        self.user: Final = session.share.user
        self.requests: Final = requests
        self.keys: Final = keys
        self.access: Final = access
        self.only_reads: Final = access in _ONLY_READING
        self.queues: Final[Sequence[Hashable]] = (
            [(self.user, None, *keys)] if self.only_reads else [(self.user, key) for key in keys]
        )
        self.check: Final = check
        self.run: Final = run
        self.is_block: Final = is_block
        self.is_large = False
        """Whether the job's transaction is large enough to have reported progress (see `Keyspace.advance`)."""
        self.refused_s = 0.0
        """When a full disk has first refused the job, on the monotonic clock."""
        self.result: Final[asyncio.Future[list[Reply]]] = asyncio.Future()

    def drains(self, worker_keys: re.Pattern[bytes]) -> bool:
        """Whether the job may use the reserve of a full quota or disk (draining.py). A script is judged by the commands
        of its last run. A MULTI block or a script that both takes elements and adds data counts as a move, and so may
        use the reserve."""
        growths = {growth_of(request, worker_keys) for request in self.requests} | self.session.script_growths
        return 1 not in growths or (-1 in growths and (self.is_block or len(self.requests) == 1))

    def fail(self, error: Exception) -> None:
        """End the job with an error."""
        if not self.result.done():
            self.result.set_exception(error.copy() if isinstance(error, nokv.NokvError) else error)


_ONLY_READING: Final = (Access.GET, Access.READ)
