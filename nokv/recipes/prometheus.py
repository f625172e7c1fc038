"""Exports the numbers of queues to Prometheus. Nodes cannot do that, because jobs are ordinary keys to them.

A scrape has a bounded cost (`limit`), and does not fail if the cluster is down: `nokv_queue_up` is then 0. The package
prometheus_client is imported on first use, because clients on Windows and macOS do not install it.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, Self

lazy from prometheus_client.core import GaugeMetricFamily, Metric

from nokv.client.background.async_helper import AsyncHelper
from nokv.client.deadline import deadline
from nokv.client.errors import NokvError, UsageError
from nokv.client.limits import Duration, checked_seconds
from nokv.proto.key_text import escaped
from nokv.recipes._async.queue import AsyncQueue
from nokv.recipes._async.retries import log
from nokv.recipes._sync.queue import Queue
from nokv.recipes.arguments import checked_limit, checked_queues
from nokv.recipes.jobs.states import QueueStats

LIMIT: Final = 10_000
HURRIED_LIMIT: Final = 100
"""The limit after half of the timeout, so that the backlogs of some queues do not leave the others uncounted."""
TIMEOUT_S: Final = 5.0
"""Half of the time that Prometheus gives a scrape by default."""
HINT: Final = "use QueueCollector with a Queue, or AsyncQueueCollector with an AsyncQueue"

STATES: Final = ("ready", "running", "delayed", "dead")
GAUGES: Final[Mapping[str, tuple[str, Callable[[QueueStats], float]]]] = {
    "nokv_queue_retrying_jobs": ("Delayed jobs that have used an attempt.", lambda stats: stats.retrying),
    "nokv_queue_attempts_max": ("The most attempts of a job that is not dead.", lambda stats: stats.attempts_max),
    "nokv_queue_oldest_age_seconds": ("Time since the oldest job became due.", lambda stats: stats.oldest_age),
    "nokv_queue_limit_reached": ("1 if some numbers are only lower bounds.", lambda stats: bool(stats.lower_bounds)),
}


class QueueCollector:
    """Gives `prometheus_client` the metrics of some queues. It counts their jobs during each scrape::

        prometheus_client.REGISTRY.register(QueueCollector([mails, bills]))

    The label `queue` of each metric is the prefix of the queue.
    """

    def __init__(
        self, queues: Queue[Any] | Iterable[Queue[Any]], *, limit: int | None = LIMIT, timeout: Duration = TIMEOUT_S
    ) -> None:
        """The constructor sends no request.

        Args:
            limit: as in `Queue.stats`.
            timeout: seconds for counting all queues. After half of this time, the limit falls to 100. A queue that is
                not counted in time has `nokv_queue_up` 0.

        Raises:
            TypeError, UsageError: an argument is invalid.
        """
        self._queues = {escaped(queue._prefix): queue for queue in checked_queues(queues, Queue, hint=HINT)}
        self._limit = checked_limit(limit)
        self._timeout = _checked_time("timeout", timeout)

    def describe(self) -> Iterator[Metric]:
        """The metrics without values. With this method, `register` sends no request."""
        return _metrics({})

    def collect(self) -> Iterator[Metric]:
        """Count the jobs. The registry calls this method."""
        counted = dict[str, QueueStats | None].fromkeys(self._queues)
        hurry_at = time.monotonic() + self._timeout / 2
        with deadline(self._timeout):
            for name, queue in self._queues.items():
                try:
                    counted[name] = queue.stats(_limit_now(self._limit, hurry_at))
                except NokvError as error:
                    _log_failure(name, error)
        return _metrics(counted)


class AsyncQueueCollector:
    """A scrape cannot wait for the event loop, which may be its caller. So a task counts the jobs every 15 seconds
    (`period=`) while the `async with` block is open, and a scrape gets the last numbers::

        async with AsyncQueueCollector([mails, bills]) as collector:
            prometheus_client.REGISTRY.register(collector)
            await async_work(...)
    """

    def __init__(
        self,
        queues: AsyncQueue[Any] | Iterable[AsyncQueue[Any]],
        *,
        limit: int | None = LIMIT,
        timeout: Duration = TIMEOUT_S,
        period: Duration = 15.0,
    ) -> None:
        """See `QueueCollector`.

        Args:
            period: seconds between two counts.
        """
        # Constant
        self._queues = {escaped(queue._prefix): queue for queue in checked_queues(queues, AsyncQueue, hint=HINT)}
        self._limit = checked_limit(limit)
        self._timeout = _checked_time("timeout", timeout)
        self._period = _checked_time("period", period)

        # Volatile
        self._counted = dict[str, QueueStats | None].fromkeys(self._queues)
        self._helper: AsyncHelper | None = None

    async def __aenter__(self) -> Self:
        if self._helper is not None:
            raise UsageError("the block of the collector is already open")
        await self._count()
        helper = self._helper = AsyncHelper("nokv-queue-metrics")

        async def repeat() -> None:
            try:
                while not await helper.wait_for(lambda: helper.is_ending, self._period):
                    await self._count()
            finally:
                self._counted = dict.fromkeys(self._queues)

        helper.start(repeat)
        return self

    async def __aexit__(self, *_error: object) -> None:
        helper, self._helper = self._helper, None
        if helper is not None:
            helper.cancel()
            await helper.join()
        self._counted = dict.fromkeys(self._queues)

    def describe(self) -> Iterator[Metric]:
        """The metrics without values."""
        return _metrics({})

    def collect(self) -> Iterator[Metric]:
        """The last numbers. Any thread may call this method. Outside the block, `nokv_queue_up` is 0."""
        if self._helper is None:
            log.warning("the AsyncQueueCollector has no numbers outside its `async with` block")
        return _metrics(self._counted)

    async def _count(self) -> None:
        counted = dict[str, QueueStats | None].fromkeys(self._queues)
        hurry_at = time.monotonic() + self._timeout / 2
        with deadline(self._timeout):
            for name, queue in self._queues.items():
                try:
                    counted[name] = await queue.stats(_limit_now(self._limit, hurry_at))
                except NokvError as error:
                    _log_failure(name, error)
        self._counted = counted


def _limit_now(limit: int | None, hurry_at: float) -> int | None:
    return limit if time.monotonic() < hurry_at else min(limit or HURRIED_LIMIT, HURRIED_LIMIT)


def _checked_time(name: str, seconds: Duration) -> float:
    seconds = checked_seconds(name, seconds)
    if not seconds > 0:
        raise UsageError(f"{name} must be above 0 seconds, not {seconds!r}")
    return seconds


def _log_failure(name: str, error: NokvError) -> None:
    log.warning("the jobs of %s cannot be counted: %s", name, error)


def _metrics(counted: Mapping[str, QueueStats | None]) -> Iterator[Metric]:
    """The metrics of queues by their names. None stands for a queue that could not be counted."""
    up = GaugeMetricFamily("nokv_queue_up", "1 if the jobs of the queue could be counted.", labels=["queue"])
    jobs = GaugeMetricFamily("nokv_queue_jobs", "Jobs by their state.", labels=["queue", "state"])
    others = {metric: GaugeMetricFamily(metric, text, labels=["queue"]) for metric, (text, _) in GAUGES.items()}
    for name, stats in counted.items():
        up.add_metric([name], stats is not None)
        if stats is None:
            continue
        for state in STATES:
            jobs.add_metric([name, state], getattr(stats, state))
        for metric, (_, value_of) in GAUGES.items():
            others[metric].add_metric([name], value_of(stats))
    return iter((up, jobs, *others.values()))
