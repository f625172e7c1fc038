"""Writes events to the log of this process, and keeps the last ones for its status file."""

import logging
import time
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from nokv.events.journal import EventType, Level, Record

LINES_MAX: Final = 8
"""Up to this many regions get a line each for the same event and cause. A summary names the further regions."""
BURST_MS: Final = 5000
"""Time from the first of these lines to the summary. Only summaries follow, until the event pauses for this time."""
SUMMARY_REGIONS_MAX: Final = 1000
"""The most ids in a summary. The line must stay below the 16 KiB at which container runtimes cut it."""
DELAYS_BURST_MS: Final = 30_000
"""Replaces BURST_MS for events that report a delay. The first LINES_MAX of them in this time are the samples."""
RECENT_MAX: Final = 32
RECENT_CHARACTERS_MAX: Final = 300
"""The status file has the last RECENT_MAX events, with texts of at most this length. They also travel in heartbeats."""

SUMMARY: Final = EventType(
    "summary", "info", "{count} more times {of}; cause: {cause}", kind="summary", details=("regions",)
)
DELAYS_SUMMARY: Final = EventType("delays_summary", "warning", "{count} more times {of}, with up to {longest_ms} ms")

Recent = tuple[int, str, str, str]
"""An event for the status page: its time in nanoseconds since the epoch, its level, its kind and its text."""

_LEVELS: Final = logging.getLevelNamesMapping()
_recent: Final[deque[Recent]] = deque(maxlen=RECENT_MAX)


def log_event(log: logging.Logger, event: EventType, /, **fields: object) -> None:
    """Write an event now. Fields that its type does not declare are further details. A core uses its `Journal`."""
    _write(log, Record(event, fields))


def log_record(log: logging.Logger, record: Record, level: Level | None = None) -> None:
    """Write an event only to the log. `level` replaces the level of its type."""
    event = record.type
    if event.logger:
        log = logging.getLogger(event.logger)
    number = _LEVELS[(level or event.level).upper()]
    if log.isEnabledFor(number):
        details = {
            name: value for name, value in record.fields.items() if name in event.details or name not in event.fields
        }
        log.log(number, record.message, extra={"event": event.name, "values": record.fields, "fields": details})


def recent_events() -> tuple[Recent, ...]:
    """The last events of this process for the status page, whatever the level of the log."""
    return tuple(_recent.copy())


def _write(log: logging.Logger, record: Record) -> None:
    event = record.type
    log_record(log, record)
    if event.kind:
        level = "error" if event.level == "critical" else event.level
        _recent.append((time.time_ns(), level, event.kind, record.message[:RECENT_CHARACTERS_MAX]))


@dataclass
class _Burst:
    ends_ms: float
    lines: int = 0
    omitted: list[object] = field(default_factory=list)


@dataclass
class _Delays:
    ends_ms: float
    lines: int = 0
    omitted: int = 0
    longest_ms: int = 0


class EventWriter:
    """Writes the events of a core. If many regions have the same event, most of them get only a line at level debug."""

    def __init__(self, log: logging.Logger, *, only_logs: bool = False, samples_delays: bool = False) -> None:
        """With `only_logs`, the status file does not get the events. `samples_delays` is `log.sample_delays`."""
        self._samples_delays: Final = samples_delays
        self._write: Final = log_record if only_logs else _write
        self._log: Final = log
        self._bursts: Final[dict[tuple[str, str], _Burst]] = {}
        self._delays: Final[dict[str, _Delays]] = {}

    def write(self, records: Iterable[Record], now_ms: int) -> None:
        """Write events, or count them for a summary."""
        for record in records:
            if self._is_omitted(record, now_ms):
                log_record(self._log, record, "debug")
            else:
                self._write(self._log, record)

    def count_delays(self, event: EventType, count: int, longest_ms: int, now_ms: int) -> None:
        """Add delays without a line to the next summary."""
        delays = self._delays_of(event, now_ms)
        delays.omitted += count
        delays.longest_ms = max(delays.longest_ms, longest_ms)

    def summarize(self, now_ms: float) -> None:
        """Write the summaries that are due."""
        for name, cause in [key for key, burst in self._bursts.items() if burst.ends_ms <= now_ms]:
            omitted = self._bursts.pop((name, cause)).omitted
            if omitted:
                self._bursts[name, cause] = _Burst(now_ms + BURST_MS, lines=LINES_MAX)
            for start in range(0, len(omitted), SUMMARY_REGIONS_MAX):
                regions = omitted[start : start + SUMMARY_REGIONS_MAX]
                fields = {"count": len(regions), "of": name, "cause": cause, "regions": regions}
                self._write(self._log, Record(SUMMARY, fields))
        for name in [name for name, delays in self._delays.items() if delays.ends_ms <= now_ms]:
            delays = self._delays.pop(name)
            if delays.omitted:
                fields = {"count": delays.omitted, "of": name, "longest_ms": delays.longest_ms}
                self._write(self._log, Record(DELAYS_SUMMARY, fields))

    def _delays_of(self, event: EventType, now_ms: int) -> _Delays:
        return self._delays.setdefault(event.name, _Delays(now_ms + DELAYS_BURST_MS))

    def _is_omitted(self, record: Record, now_ms: int) -> bool:
        if record.type.delay:
            return self._samples_delays and self._is_omitted_delay(record, now_ms)
        if "region" not in record.fields or record.type.level in ("debug", "error"):
            return False
        key = (record.type.name, str(record.fields.get("cause", "as above")))
        burst = self._bursts.setdefault(key, _Burst(now_ms + BURST_MS))
        if burst.lines < LINES_MAX:
            burst.lines += 1
            return False
        burst.omitted.append(record.fields["region"])
        return True

    def _is_omitted_delay(self, record: Record, now_ms: int) -> bool:
        delays = self._delays_of(record.type, now_ms)
        if delays.lines < LINES_MAX:
            delays.lines += 1
            return False
        delay_ms = record.fields[record.type.delay]
        assert isinstance(delay_ms, int)
        self.count_delays(record.type, 1, delay_ms, now_ms)
        return True
