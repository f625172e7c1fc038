"""The log of slow requests: structured lines, and a summary if there are many."""

import json
import logging

import pytest

from nokv.config import LogSection
from nokv.events.writer import DELAYS_BURST_MS, LINES_MAX, EventWriter
from nokv.proto.frame import Kind
from nokv.runtime.process import JsonLines, TextLines
from nokv.workers.base.meter import SLOW_KEPT_MAX, SlowRequest, SlowRequests
from nokv.workers.metrics.slow_requests import log_slow_requests

log = logging.getLogger("nokv.test")


def log_seconds(seconds, *, samples_delays=False):
    """Log the slow requests of some seconds, and the summary."""
    events = EventWriter(log, samples_delays=samples_delays)
    for second, requests in enumerate(seconds):
        slow = SlowRequests()
        for request in requests:
            slow.add(request)
        log_slow_requests(slow, events, second * 1000)
    events.summarize(DELAYS_BURST_MS)


@pytest.mark.parametrize(
    ("settings", "lines"), [(LogSection(), 10 * SLOW_KEPT_MAX), (LogSection(sample_delays=True), LINES_MAX)]
)
def test_a_flood_gets_lines_up_to_a_limit_and_an_exact_summary(caplog, settings, lines):
    second = [SlowRequest(Kind.KV_GET, 0, (1000 + number) * 1000, number, b"C1") for number in range(100)]

    log_seconds([second] * 10, samples_delays=settings.sample_delays)

    *samples, summary = caplog.records
    assert [record.event for record in samples] == ["slow_request"] * lines
    assert summary.values == {"count": 1000 - lines, "of": "slow_request", "longest_ms": 1099}


def test_a_slow_request_is_logged_on_one_line_with_its_ids(caplog: pytest.LogCaptureFixture) -> None:
    """The line has kind, duration, outcome, trace, request id and client, but no key and no value."""
    log_seconds([[SlowRequest(Kind.KV_ONE_PHASE, 33, 1_534_000, 77, b"C\x00\xab", 0xBEEF)]])

    (record,) = caplog.records
    fields = json.loads(JsonLines("worker 1").format(record))
    assert fields["message"] == "slow one_phase: 1534 ms"
    assert (fields["op"], fields["duration_ms"], fields["outcome"]) == ("one_phase", 1534, "write_conflict")
    assert (fields["request_id"], fields["client"]) == (77, "00ab")
    assert fields["trace"] == "0000beef"
    assert "trace=0000beef request_id=77" in TextLines().format(record)
