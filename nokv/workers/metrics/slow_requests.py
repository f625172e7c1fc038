"""Logs the requests that have taken `log.slow_ms` or longer.

By default, an overloaded worker writes samples and a summary. A user who has set `log.slow_ms` looks for the lines of
single requests, and gets all that the meter has kept.
"""

import logging
from collections.abc import Callable, Mapping
from typing import Final

from nokv.config import LogSection
from nokv.events.journal import Record
from nokv.events.serving import SLOW_REQUEST
from nokv.events.writer import EventWriter, log_record
from nokv.proto.frame import Kind, trace_text
from nokv.settings.values import DEFAULT_ORIGIN
from nokv.status.process_status import OUTCOMES
from nokv.workers.base.meter import Meter, SlowRequest

Origins = Callable[[], Mapping[str, str]]
"""Returns where the value of each setting comes from."""


class SlowRequestLog:
    """Takes the slow requests from a meter."""

    def __init__(self, meter: Meter, log: logging.Logger, events: EventWriter, origins: Origins) -> None:
        self._meter: Final = meter
        self._log: Final = log
        self._events: Final = events
        self._origins: Final = origins

    def write(self, now_ms: int) -> None:
        """Log the slow requests since the last call."""
        slow = self._meter.take_slow()
        records = [_record_of(request) for request in slow.kept]
        if records and self._is_chosen():
            for record in records:
                log_record(self._log, record)
        else:
            self._events.write(records, now_ms)
        if slow.others:
            self._events.count_delays(SLOW_REQUEST, slow.others, slow.others_us_max // 1000, now_ms)

    def _is_chosen(self) -> bool:
        is_default = self._meter.slow_us == LogSection().slow_ms * 1000
        return not is_default or self._origins().get("log.slow_ms", DEFAULT_ORIGIN) != DEFAULT_ORIGIN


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
