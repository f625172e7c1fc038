"""Decides how long the next request of a connection may take.

Client libraries wait for some seconds (redis-py: 5) and then repeat the request on a new connection. If the gateway
executed a request after the client has repeated it, the request would take effect twice. So all requests that arrive
together have one deadline: REQUEST_S after their arrival, or after the last reply that was not a failure of the
cluster. Requests that have not started by the deadline are refused. The limit of a connection rises to
QUEUE_REQUEST_S when it uses a collection or a channel. The time of a large request begins again whenever it makes
progress.

A later arrival (clients/arrivals.py) does not extend a deadline. Neither does work without the cluster, such as a PING,
if it has waited behind a failure. Otherwise the waits on a shared connection would grow throughout an outage.
"""

from collections.abc import Callable, Iterable, Sequence
from math import inf
from typing import Final

from nokv.gateway.clients.arrivals import TOGETHER_S
from nokv.gateway.clients.presence import CLOSED_S
from nokv.gateway.command_info import COMMAND_INFO
from nokv.gateway.resp import ClusterError, Reply

REQUEST_S: Final = 3.0
QUEUE_REQUEST_S: Final = 30.0
"""The limit for a connection that has used a collection or a channel. Job queues repeat no command after an error:
their workers exit, and Celery loses the job that it has just popped. So their requests wait through an outage."""
LARGE_REQUEST_S: Final = 290.0
"""The total time limit for a large request that keeps making progress.

With the default settings, garbage collection keeps a snapshot readable for this long, so the request need not protect
its snapshot.
"""
LONG_PARSE_S: Final = 1.0
"""A request counts as large once its parsing has taken this long. A shorter request must not count as large: its client
would get signs of life (clients/signs.py), and so would not time out in an outage."""

_COLLECTION_AND_CHANNEL_COMMANDS: Final = frozenset(
    name
    for name, info in COMMAND_INFO.items()
    if {"hash", "list", "set", "sortedset", "stream", "pubsub"} & {*info.categories}
)


class RequestTimer:
    """The timer of one connection. `now` is the clock of the event loop, in seconds."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now: Final = now
        self.limit_s = REQUEST_S
        self._active_s = now()
        """When bytes have last arrived, or requests have last made progress."""
        self.started_s = self._active_s
        """When the time of the current request has begun: at its arrival, or at later progress."""
        self._failed_s = -inf
        """When a request has last failed because of the cluster."""
        self.prolonged_s = 0.0
        """The deadline of a large request that has made progress. 0 for other requests."""

    def quiet_s(self) -> float:
        """The time since the last request or reply."""
        return self._now() - self._active_s

    def allow_time_for(self, names: Iterable[bytes]) -> None:
        """Raise the limit if one of these commands uses a collection or a channel."""
        if not _COLLECTION_AND_CHANNEL_COMMANDS.isdisjoint(names):
            self.limit_s = QUEUE_REQUEST_S

    def received(self) -> float:
        """Record that the client has sent bytes. Returns the time."""
        self._active_s = self._now()
        return self._active_s

    def begin(self, arrived_s: float) -> None:
        """Turn to the next request, whose last byte has arrived at `arrived_s`."""
        self.started_s = max(self.started_s, arrived_s)

    def answered(self, replies: Sequence[Reply], *, is_local: bool = False) -> None:
        """Record that requests have been executed. `is_local` means that they did not need the cluster."""
        self.prolonged_s = 0.0
        for reply in replies:
            if isinstance(reply, ClusterError):
                continue
            if is_local:
                self.worked_locally()
            else:
                self.resumed()
            return
        self._failed_s = self._now()

    def worked_locally(self) -> None:
        """Record progress that does not show whether the cluster answers."""
        self._active_s = self._now()
        if self.started_s >= self._failed_s:
            self.started_s = self._active_s

    def resumed(self) -> None:
        """Restart the time of all received requests, for example because the client has read replies."""
        self.started_s = self._active_s = self._now()

    @property
    def has_later_arrivals(self) -> bool:
        """Whether the client has continued to send while the current request was waiting."""
        return self._active_s - self.started_s > TOGETHER_S

    def prolong(self, extra_s: float) -> None:
        """Record that a large request has made progress, or that the gateway repeats a request for its client."""
        due_s = max(self.prolonged_s, self._now() + self.limit_s + extra_s)
        self.prolonged_s = min(due_s, self.started_s + LARGE_REQUEST_S)

    def parsed_part(self, began_s: float) -> None:
        """Record that the parsing which began at `began_s` has advanced. After LONG_PARSE_S, this extends the deadline,
        unless even the newest bytes are overdue."""
        if self._now() - began_s >= LONG_PARSE_S and (self.quiet_s() < self.limit_s or self.left_s()):
            self.begin(self._active_s)
            self.prolong(0)

    @property
    def may_wait(self) -> bool:
        """Whether a request that has failed without an effect has time for another attempt."""
        return self.left_s() > REQUEST_S + CLOSED_S

    @property
    def may_repeat(self) -> bool:
        """Whether the gateway may repeat a failed request once more for its client. Signs of life suspend the client's
        own timeout meanwhile, so the gateway must end the wait."""
        return self.left_s() > 0 and self.quiet_s() < QUEUE_REQUEST_S

    def left_s(self) -> float:
        """Seconds that the next request may take. 0 means that the request must not start."""
        due_s = self.started_s + self.limit_s
        left_s = (due_s if due_s > self.prolonged_s else self.prolonged_s) - self._now()
        return left_s if left_s > 0 else 0.0
