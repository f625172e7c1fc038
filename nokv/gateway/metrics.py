"""Counters of a gateway for /debug/vars and /metrics. Only one event loop writes and reads the counters."""

from collections import Counter
from collections.abc import Iterator
from typing import Final

import msgspec
from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from nokv.status.server.api import Response

OTHER: Final = "other"
"""Metric name for all unknown commands, so that clients cannot create metric names."""
_TEXT: Final = "text/plain; charset=utf-8"


class GatewayMetrics(Collector):
    """Counters of one gateway."""

    def __init__(self) -> None:
        self.commands: Counter[str] = Counter()
        self.lookups = {True: 0, False: 0}
        """The keys of GET and MGET, by whether they had a value."""
        self.errors = 0
        self.accepted = 0
        self.active = 0
        self.blocked = 0
        """Number of connections that wait in a blocking command."""
        self.refused = 0
        """Number of connections that were refused because of the limit."""
        self.handshake_failures = 0
        self.login_failures = 0
        self.denials = 0
        """Number of commands that were refused for lack of a login or a permission."""

    def document(self) -> dict[str, object]:
        """The counters as JSON for /debug/vars."""
        return {
            "commands_total": self.commands.total(),
            "errors_total": self.errors,
            "connections_active": self.active,
            "connections_accepted": self.accepted,
            "connections_refused": self.refused,
            "tls_handshake_failures": self.handshake_failures,
            "login_failures": self.login_failures,
            "denials": self.denials,
            "commands": dict(sorted(self.commands.items())),
        }

    def collect(self) -> Iterator[Metric]:
        """The counters in the format of Prometheus."""
        commands = CounterMetricFamily("nokv_redis_commands", "Commands answered.", labels=["command"])
        for name, count in sorted(self.commands.items()):
            commands.add_metric([name], count)
        yield commands
        yield CounterMetricFamily("nokv_redis_errors", "Commands answered with an error.", self.errors)
        yield CounterMetricFamily("nokv_redis_connections_accepted", "Connections taken.", self.accepted)
        yield CounterMetricFamily("nokv_redis_connections_refused", "Connections above the limit.", self.refused)
        yield CounterMetricFamily("nokv_redis_tls_handshake_failures", "Failed handshakes.", self.handshake_failures)
        yield CounterMetricFamily("nokv_redis_login_failures", "Wrong names or passwords.", self.login_failures)
        yield CounterMetricFamily("nokv_redis_denials", "Commands refused for lack of a permission.", self.denials)
        yield GaugeMetricFamily("nokv_redis_connections", "Open connections.", self.active)

    def page(self, path: str, _query: str) -> Response:
        """The response to an HTTP request."""
        if path == "/livez":
            return Response(200, _TEXT, b"ok\n")
        if path == "/debug/vars":
            return Response(200, "application/json", msgspec.json.encode({"redis": self.document()}))
        if path == "/metrics":
            registry = CollectorRegistry(auto_describe=False)
            registry.register(self)
            return Response(200, CONTENT_TYPE_LATEST, generate_latest(registry))
        return Response(404, _TEXT, b"there are /metrics, /debug/vars, /livez and /readyz\n")
