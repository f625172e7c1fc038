r"""A record of the operations of clients, their results and their times, as input for the consistency checkers.

Each event is one line of JSON, so the history of a killed process can be read::

    {"at":81920,"process":3,"phase":"invoke","operation":{"type":"put","key":"r1","value":7}}
    {"at":81977,"process":3,"phase":"ok","operation":{"type":"put","key":"r1","value":7}}

Rules
- A failed operation had no effect. An operation with an unknown outcome may take effect at any later time, or never.
- A process has one operation at a time. After an unknown outcome the client continues under a new process id.
- An invocation is recorded before its request is sent.
- Times are integers of one clock for all processes of a history, and never decrease within one recorder.
- One operation comes before another if it ended before the other began. Within one recorder, operations have
  the order of their events. Histories of several recorders are merged by time, and events of the same tick
  count as simultaneous.
- A transaction may record two moments between its invocation and its end: when it has its snapshot, and when it calls
  the commit of its writes.
"""

from collections.abc import Callable, Iterable, Sequence
from enum import StrEnum
from typing import Final, NewType

import msgspec
from msgspec import Struct

from nokv.testing.checkers.operations import Operation

ProcessId = NewType("ProcessId", int)
"""One sequence of operations in a history: one at a time, and none after an unknown outcome."""

PROCESSES_MAX: Final = 1_000_000
"""The number of process ids of each recorder (a `History` object). Recorder n uses n * PROCESSES_MAX and above, so that
histories can be merged."""

FOREVER: Final = 1 << 62
"""Position and time of the end of an operation whose outcome stayed unknown."""


class HistoryError(ValueError):
    """An impossible history. The message of the exception names the place in the history."""


class Phase(StrEnum):
    """The kind of an event."""

    INVOKE = "invoke"
    SNAPSHOT = "snapshot"
    """The transaction has its snapshot. The first such event of an attempt counts."""
    COMMIT = "commit"
    """The transaction has writes, and calls the commit next."""
    RETRY = "retry"
    """The transaction begins another attempt. The earlier ones had no effect."""
    OK = "ok"
    """The operation took effect and has its result."""
    FAIL = "fail"
    """The operation has no effect, now or later."""
    UNKNOWN = "unknown"
    """The outcome is unknown."""
    APPLIED = "applied"
    """After an unknown outcome: the operation took effect. The result of the operation stays unknown."""
    DROPPED = "dropped"
    """After an unknown outcome: the operation has no effect, now or later."""


class Event(Struct, frozen=True, omit_defaults=True):
    """One line of a history. `reason` is the code of the error that ended the operation."""

    at: int
    process: ProcessId
    phase: Phase
    operation: Operation
    reason: str = ""


class Outcome(StrEnum):
    """The outcome of an operation according to the whole history."""

    OK = "ok"
    FAIL = "fail"
    UNKNOWN = "unknown"


class Call(Struct, frozen=True):
    """One operation from its invocation to its end.

    `began` and `ended` are positions in the order of the history, not times. `ended` is FOREVER if the outcome stayed
    unknown. `told` says whether the client received the result. `told` is False if the effect was only found out later.
    `snapshot_by` and `commit_from` are the positions of the events SNAPSHOT and COMMIT in the last attempt, or None.
    """

    process: ProcessId
    operation: Operation
    outcome: Outcome
    began: int
    ended: int
    began_at: int
    ended_at: int = FOREVER
    reason: str = ""
    told: bool = False
    snapshot_by: int | None = None
    commit_from: int | None = None

    def precedes(self, other: Call) -> bool:
        """Whether this operation ended before the other one began."""
        return self.ended < other.began

    def describe(self) -> str:
        """One line: process, operation, outcome."""
        body = msgspec.json.encode(self.operation).decode()
        reason = f" ({self.reason})" if self.reason else ""
        return f"process {self.process} at {self.began_at}: {body} {self.outcome}{reason}"


_encode: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder(Event).decode


class History:
    """Records events in their order. `sink` receives each event as a line before the recording method returns."""

    def __init__(self, *, recorder: int = 0, sink: Callable[[bytes], object] | None = None) -> None:
        """`recorder` is a number that must be unique among the recorders whose histories are merged."""
        self._recorder = recorder
        self._sink = sink

        self.events: list[Event] = []
        self._open: dict[ProcessId, Operation] = {}
        self._unknown: dict[ProcessId, Operation] = {}
        self._processes = 0

    def new_process(self) -> ProcessId:
        """A process id that was not used before."""
        assert self._processes < PROCESSES_MAX
        self._processes += 1
        return ProcessId(self._recorder * PROCESSES_MAX + self._processes)

    def invoke(self, process: ProcessId, operation: Operation, at: int) -> None:
        """Record the invocation, before the request is sent."""
        assert process not in self._open, f"process {process} has an operation under way"
        assert process not in self._unknown, f"process {process} ended with an unknown outcome"
        self._open[process] = operation
        self._record(Event(at, process, Phase.INVOKE, operation))

    def note(self, process: ProcessId, phase: Phase, at: int) -> None:
        """Record SNAPSHOT, COMMIT or RETRY of the operation that is under way."""
        self._record(Event(at, process, phase, self._open[process]))

    def ok(self, process: ProcessId, operation: Operation, at: int) -> None:
        """Record success; `operation` contains the result."""
        self._end(process)
        self._record(Event(at, process, Phase.OK, operation))

    def fail(self, process: ProcessId, at: int, reason: str = "") -> None:
        """Record a failure without any effect."""
        self._record(Event(at, process, Phase.FAIL, self._end(process), reason))

    def unknown(self, process: ProcessId, at: int, reason: str = "") -> None:
        """Record an unknown outcome. No later operation uses the same process id."""
        operation = self._end(process)
        self._unknown[process] = operation
        self._record(Event(at, process, Phase.UNKNOWN, operation, reason))

    def settle(self, process: ProcessId, at: int, *, applied: bool) -> None:
        """Record the outcome of this process's last operation, which was unknown so far."""
        phase = Phase.APPLIED if applied else Phase.DROPPED
        self._record(Event(at, process, phase, self._unknown.pop(process)))

    def calls(self) -> list[Call]:
        """All operations so far in the order of their invocations."""
        return calls_of(self.events)

    def _end(self, process: ProcessId) -> Operation:
        assert process in self._open, f"process {process} has no operation under way"
        return self._open.pop(process)

    def _record(self, event: Event) -> None:
        assert not self.events or event.at >= self.events[-1].at, "the clock went back"
        self.events.append(event)
        if self._sink is not None:
            self._sink(_encode(event) + b"\n")


def dump(events: Iterable[Event]) -> bytes:
    """The history as JSON lines."""
    return b"".join(_encode(event) + b"\n" for event in events)


def load(lines: bytes) -> list[Event]:
    """Parse JSON lines. An incomplete last line is ignored: its process was killed while it wrote the line.

    Raises:
        HistoryError: a line is not an event.
    """
    events = []
    for number, line in enumerate(lines.split(b"\n")[:-1], start=1):
        try:
            events.append(_decode(line))
        except msgspec.DecodeError as error:
            raise HistoryError(f"line {number}: {error}") from error
    return events


def merge(histories: Iterable[Sequence[Event]]) -> list[Event]:
    """Merge the histories of several recorders. Among events with the same time, invocations and calls of commits come
    first. So an operation that ends at this time overlaps with an operation that begins at this time."""
    return sorted(
        (event for events in histories for event in events),
        key=lambda event: (event.at, event.phase not in (Phase.INVOKE, Phase.COMMIT)),
    )


def calls_of(events: Sequence[Event]) -> list[Call]:
    """The operations of a history in the order of their invocations.

    Raises:
        HistoryError: an end without a beginning, or two operations of one process at once.
    """
    calls: list[Call] = []
    last: dict[ProcessId, int] = {}
    for place, event in enumerate(events):
        if event.phase is Phase.INVOKE:
            if event.process in last and calls[last[event.process]].ended == FOREVER:
                raise HistoryError(f"event {place}: process {event.process} already has an operation under way")
            last[event.process] = len(calls)
            calls.append(Call(event.process, event.operation, Outcome.UNKNOWN, place, FOREVER, event.at))
        else:
            index = last.get(event.process)
            if index is None or calls[index].ended != FOREVER:
                raise HistoryError(f"event {place}: process {event.process} has no operation under way")
            calls[index] = _after(calls[index], event, place)
    return calls


def _after(call: Call, event: Event, place: int) -> Call:
    """The operation after an event that is not an invocation."""
    replace = msgspec.structs.replace
    match event.phase:
        case Phase.SNAPSHOT:
            return replace(call, snapshot_by=place) if call.snapshot_by is None else call
        case Phase.COMMIT:
            return replace(call, commit_from=place)
        case Phase.RETRY:
            return replace(call, snapshot_by=None, commit_from=None)
        case Phase.OK:
            return replace(
                call, operation=event.operation, outcome=Outcome.OK, ended=place, ended_at=event.at, told=True
            )
        case Phase.APPLIED:
            return replace(call, outcome=Outcome.OK, ended=place, ended_at=event.at)
        case Phase.FAIL | Phase.DROPPED:
            return replace(call, outcome=Outcome.FAIL, ended=place, ended_at=event.at, reason=event.reason)
        case Phase.UNKNOWN:
            return replace(call, reason=event.reason)
        case _:
            raise AssertionError(event.phase)


def tally(calls: Iterable[Call]) -> dict[Outcome, int]:
    """The number of operations by outcome."""
    counts = dict.fromkeys(Outcome, 0)
    for call in calls:
        counts[call.outcome] += 1
    return counts
