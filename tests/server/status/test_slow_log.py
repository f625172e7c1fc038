"""The log of slow requests: one structured line for each."""

import json
import logging

import pytest

from nokv.proto.frame import Kind
from nokv.runtime.process import JsonLines, TextLines
from nokv.workers.base.meter import SlowRequest
from nokv.workers.loop import log_slow_request


def test_a_slow_request_is_logged_on_one_line_with_its_ids(caplog: pytest.LogCaptureFixture) -> None:
    """The line has kind, duration, outcome, trace, request id and client, but no key and no value."""
    with caplog.at_level(logging.WARNING):
        log_slow_request(SlowRequest(Kind.KV_ONE_PHASE, 33, 1_534_000, 77, b"C\x00\xab", 0xBEEF))
    (record,) = caplog.records
    fields = json.loads(JsonLines("worker 1").format(record))
    assert fields["message"] == "slow one_phase: 1534 ms"
    assert (fields["op"], fields["duration_ms"], fields["outcome"]) == ("one_phase", 1534, "write_conflict")
    assert (fields["request_id"], fields["client"]) == (77, "00ab")
    assert fields["trace"] == "0000beef"
    assert "trace=0000beef request_id=77" in TextLines().format(record)
