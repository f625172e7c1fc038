"""Decides how long the next request of a connection may take, and whether it may start at all.

Client libraries wait for some seconds (redis-py: 5) and then repeat the request on a new connection. If the gateway
executed a request after the client has repeated it, the request would take effect twice. So all requests that arrive
together have one deadline: REQUEST_S after their arrival, or after the last reply that was not a failure of the
cluster. Requests that have not started by the deadline are refused, and no request starts after the client has
disconnected. The limit of a connection rises to QUEUE_REQUEST_S when it uses a collection or a channel. The time of a
large request begins again whenever it makes progress. A request whose client has given up does not commit (batching/).
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from nokv.gateway.commands.info import COMMAND_INFO
from nokv.gateway.resp import ClusterError, Reply

REQUEST_S: Final = 3.0
QUEUE_REQUEST_S: Final = 30.0
"""The limit for a connection that has used a collection or a channel. Job queues repeat no command after an error:
their workers exit, and Celery loses the job that it has just popped. So their requests wait through an outage."""
LARGE_REQUEST_S: Final = 290.0
"""The limit for a request that makes progress. By default, a snapshot needs no protection for this long."""
CLOSED_S: Final = 0.25
"""A client may close its side right after its last request and still read the replies (`cat commands | nc`). TCP does
not tell this from a client that has given up, which closes later."""

_COLLECTION_AND_CHANNEL_COMMANDS: Final = frozenset(
    name
    for name, info in COMMAND_INFO.items()
    if {"hash", "list", "set", "sortedset", "stream", "pubsub"} & {*info.categories}
)


class RequestTimer:
    """The timer of one connection.

    Args:
        now: the clock of the event loop, in seconds.
        finishes_abandoned: the requests that have arrived run even if their client gives up.
    """

    def __init__(self, now: Callable[[], float], *, finishes_abandoned: bool = False) -> None:
        self._now: Final = now
        self._finishes_abandoned: Final = finishes_abandoned
        self.limit_s = REQUEST_S
        self._active_s = now()
        """When bytes have last arrived, or requests have last made progress."""
        self.prolonged_s = 0.0
        """The deadline of a large request that has made progress. 0 for other requests."""
        self.is_closed = self.is_lost = self._has_left = False
        self.closes_to_give_up = False
        """Whether the client's library never closes only its side of a connection."""
        self.must_finish = False
        """Whether the current request continues without its client, because it cannot be undone."""
        self.on_close: Final[list[Callable[[], None]]] = []
        self._may_block = True
        self._wake: Callable[[], None] | None = None

    @contextmanager
    def blocked(self, wake: Callable[[], None]) -> Iterator[None]:
        """The time of a blocking command. A client that closes its side then counts as
        disconnected at once, so that it takes no element, and `wake` is called."""
        self._wake = wake
        try:
            yield
        finally:
            self._wake = None

    def allow_time_for(self, names: Iterable[bytes]) -> None:
        """Raise the limit if one of these commands uses a collection or a channel."""
        if not _COLLECTION_AND_CHANNEL_COMMANDS.isdisjoint(names):
            self.limit_s = QUEUE_REQUEST_S

    def answered(self, replies: Sequence[Reply]) -> None:
        """Record that requests have been executed."""
        self.prolonged_s, self.must_finish = 0.0, False
        if not all(isinstance(reply, ClusterError) for reply in replies):
            self.resumed()

    def resumed(self) -> None:
        """Record that the client has sent bytes or read replies, so that later requests can continue."""
        self._active_s = self._now()

    def extend(self) -> None:
        """Begin the time of a request again, unless its client has closed the connection."""
        if not self.is_closed:
            self.resumed()

    def prolong(self, extra_s: float) -> None:
        """Record that a large request has made progress."""
        due_s = max(self.prolonged_s, self._now() + self.limit_s + extra_s)
        self.prolonged_s = min(due_s, self._active_s + LARGE_REQUEST_S)

    def closed(self, *, is_lost: bool = False) -> None:
        """Record that the client sends no more data. Only the first call decides whether the client has given up.
        `is_lost`: no further reply can be sent."""
        if not self.is_closed and not self._finishes_abandoned:
            self._has_left = self.closes_to_give_up or self._now() - self._active_s > CLOSED_S
        self.is_closed, self.is_lost = True, is_lost
        for function in filter(None, (self._wake, *self.on_close)):
            function()

    def stop_blocking(self) -> None:
        """Let blocking commands end as if the client had disconnected."""
        self._may_block = False
        if self._wake is not None:
            self._wake()

    @property
    def has_given_up(self) -> bool:
        """Whether the current request must have no effect, because its client may repeat it."""
        return self._has_left and not self.must_finish

    @property
    def may_wait(self) -> bool:
        """Whether a request that has failed without an effect has time for another attempt."""
        return self.left_s() > REQUEST_S + CLOSED_S

    def left_s(self) -> float:
        """Seconds that the next request may take. 0: the request must not start."""
        now_s = self._now()
        return max(0.0, self._active_s + self.limit_s - now_s, self.prolonged_s - now_s)

    def check(self) -> None:
        """Check that the client is still connected.

        Raises:
            ConnectionError: the client has disconnected, or a command blocks after `stop_blocking`.
        """
        if self._wake is not None and not self._may_block:
            raise ConnectionError("the gateway stops")
        is_gone = self._has_left or self.is_lost or self._now() - self._active_s > CLOSED_S
        is_dropped = self._wake is not None or (is_gone and not self._finishes_abandoned)
        if self.is_closed and is_dropped and not self.must_finish:
            raise ConnectionError("the client has disconnected")
