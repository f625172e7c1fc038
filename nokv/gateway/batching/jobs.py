"""A job is what one connection executes at a time: a command, a part of a pipeline, a MULTI block or a script. It
declares its keys and what it does with them, so that it can share a transaction with other jobs."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from enum import Enum
from typing import Final

import nokv
from nokv.gateway.call import Request, SessionState
from nokv.gateway.commands.info import COMMAND_INFO
from nokv.gateway.data.keyspace import Keyspace
from nokv.gateway.resp import Reply


class Access(Enum):
    """What a job does with its keys. Most values allow a transaction with fewer round trips."""

    GET = "it only returns the strings that its requests name"
    READ = "it changes nothing"
    OVERWRITE = "it only publishes messages and sets strings, whatever the keys hold"
    ELEMENTS = "it reads and writes elements of collections, and does not need the time"
    UPDATE = "it reads and writes anything"
    SCRIPT = "it may also use other keys, and may take long"


class Job:
    """Requests of one connection.

    Args:
        check: raises CommandError or ConnectionError if the job must not start any more.
        run: executes the requests on the loaded keys. It may be called again, and then its earlier call had no effect.
    """

    __slots__ = ("access", "check", "keys", "only_reads", "requests", "result", "run", "session", "user")

    def __init__(
        self,
        session: SessionState,
        requests: Sequence[Request],
        keys: Sequence[bytes],
        access: Access,
        check: Callable[[], None],
        run: Callable[[Keyspace], Awaitable[list[Reply]]],
    ) -> None:
        self.session: Final = session
        self.user: Final = session.share.user
        self.requests: Final = requests
        self.keys: Final = keys
        self.access: Final = access
        self.only_reads: Final = access in _ONLY_READING
        self.check: Final = check
        self.run: Final = run
        self.result: Final[asyncio.Future[list[Reply]]] = asyncio.Future()

    @property
    def adds_data(self) -> bool:
        """Whether the job has PUBLISH, or a command that Redis refuses when its memory is full."""
        names = (request[0].upper() for request in self.requests)
        return any(name == b"PUBLISH" or "denyoom" in COMMAND_INFO[name].flags for name in names)

    def fail(self, error: Exception) -> None:
        """End the job with an error."""
        if not self.result.done():
            self.result.set_exception(error.copy() if isinstance(error, nokv.NokvError) else error)


_ONLY_READING: Final = (Access.GET, Access.READ)
