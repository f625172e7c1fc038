"""Records all events of a run: always as a fingerprint, and on request as lines of text.

The fingerprint covers each message with its time, sender and receiver, each start and end of a process, and each fault.
The fingerprint is the same with and without printed lines.
"""

import logging
from collections.abc import Callable
from hashlib import blake2b
from struct import Struct as Layout
from typing import Final

from nokv.proto.frame import FrameError, Kind, split
from nokv.proto.raft import decode_message
from tests.server.raft.describe import describe_message
from tests.sim.environment.loop import VirtualLoop

_STAMP: Final = Layout(">QII")


class Trace:
    """The events of a run. `out` receives each line as text. With None, no text is created."""

    def __init__(self, loop: VirtualLoop, out: Callable[[str], None] | None = None) -> None:
        self._loop: Final = loop
        self._out: Final = out
        self.on: Final = out is not None
        self._digest: Final = blake2b(digest_size=8)
        self.messages = 0

    @property
    def fingerprint(self) -> str:
        """The fingerprint of all events so far, 16 hexadecimal digits."""
        return self._digest.copy().hexdigest()

    def message(self, source: int, target: int, data: bytes, what: str) -> None:
        """Record that `data` arrives at the place `target`. Places are numbers: stores first, then clients."""
        self.messages += 1
        self._digest.update(_STAMP.pack(self._loop.now_us, source, target))
        self._digest.update(data)
        if self.on:
            for line in _frames(data):
                self._line(f"{place_name(source)} > {place_name(target)} {what:6} {line}")

    def event(self, text: str) -> None:
        """Record a fault, or the start, the end or a report of a process."""
        self._digest.update(b"%d %s" % (self._loop.now_us, text.encode()))
        if self.on:
            self._line(text)

    def note(self, text: str) -> None:
        """Add a line that is not part of the fingerprint."""
        if self.on:
            self._line(text)

    def _line(self, text: str) -> None:
        assert self._out is not None
        self._out(f"{self._loop.now_us / 1e6:11.6f} {text}")


class TraceLog(logging.Handler):
    """Adds the log lines of the product to the events."""

    def __init__(self) -> None:
        super().__init__()
        self.trace: Trace | None = None

    def emit(self, record: logging.LogRecord) -> None:
        """See logging.Handler."""
        if self.trace is not None:
            self.trace.note(f"log {record.levelname.lower()} {record.name}: {record.getMessage()}")


def place_name(place: int) -> str:
    """The name of a place in a trace: n1 for store 1, c1 for the first client."""
    return f"n{place}" if place < 100 else f"c{place - 100}"


def _frames(data: bytes) -> list[str]:
    lines = []
    try:
        for frame in split(data):
            name = Kind(frame.kind).name if frame.kind in Kind._value2member_map_ else str(frame.kind)
            if frame.kind == Kind.HELLO:
                continue
            text = f"{name} region={frame.region_id} id={frame.request_id} {len(frame.body)} B"
            if frame.kind == Kind.RAFT:
                text = f"r{frame.region_id} {describe_message(decode_message(frame.body))[:160]}"
            lines.append(text)
    except FrameError as error:
        lines.append(f"no frames: {error.reason}")
    return lines
