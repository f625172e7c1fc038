"""The metrics of `backup --follow`. Only the follower's event loop writes and reads them."""

import time
from collections.abc import Iterator

from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from nokv.status.server.api import Response


class FollowerMetrics(Collector):
    """The lag and the counters of one follower."""

    def __init__(self) -> None:
        self.complete_at = time.monotonic()
        """The files have all commits that were acknowledged before this time of the monotonic clock."""
        self.setup_at = self.complete_at
        """Like `complete_at`, for changes of users and settings."""
        self.has_base = False
        self.changes = 0
        self.gaps = 0
        self.failures = 0

    def collect(self) -> Iterator[Metric]:
        """The metrics in the format of Prometheus."""
        lag_s = time.monotonic() - self.complete_at
        yield GaugeMetricFamily("nokv_backup_lag_seconds", "Age of the moment up to which the log is on disk.", lag_s)
        yield GaugeMetricFamily("nokv_backup_restorable", "1 if the newest moment has all its files.", self.has_base)
        yield CounterMetricFamily("nokv_backup_changes", "Puts and deletes written to the log.", self.changes)
        yield CounterMetricFamily("nokv_backup_gaps", "Spans begun because the log could not continue.", self.gaps)
        yield CounterMetricFamily("nokv_backup_failures", "Steps repeated after a failure.", self.failures)

    def page(self, path: str, _query: str) -> Response:
        """The response to an HTTP request."""
        if path != "/metrics":
            return Response(404, "text/plain; charset=utf-8", b"there is only /metrics\n")
        registry = CollectorRegistry(auto_describe=False)
        registry.register(self)
        return Response(200, CONTENT_TYPE_LATEST, generate_latest(registry))
