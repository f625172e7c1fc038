"""Logs the requests that have taken `log.slow_ms` or longer."""

from nokv.events.journal import Record
from nokv.events.serving import SLOW_REQUEST
from nokv.events.writer import EventWriter
from nokv.proto.frame import Kind, trace_text
from nokv.status.process_status import OUTCOMES
from nokv.workers.base.meter import SlowRequest, SlowRequests


def log_slow_requests(slow: SlowRequests, events: EventWriter, now_ms: int) -> None:
    """Write an event for each request that the meter has kept, and add the other requests to the next summary."""
    events.write(map(_record_of, slow.kept), now_ms)
    if slow.others:
        events.count_delays(SLOW_REQUEST, slow.others, slow.others_us_max // 1000, now_ms)


def _record_of(slow: SlowRequest) -> Record:
    """The trace is also in the hooks, errors and logs of the client."""
    fields = {
        "op": Kind(slow.kind).name.lower().removeprefix("kv_"),
        "duration_ms": slow.us // 1000,
        "outcome": OUTCOMES.get(slow.outcome, "other"),
        "trace": trace_text(slow.trace),
        "request_id": slow.request_id,
        "client": slow.client[1:].hex(),
    }
    return Record(SLOW_REQUEST, fields)
