"""Turns the output of the child processes into complete lines for the node's log.

As text, each line gets the name of its process in front. As JSON, objects pass unchanged, and other lines (a traceback,
a message of libc) are wrapped into an object, so that the log has one object on each line.

- An unfinished line is kept until it is complete or longer than LINE_BYTES_MAX. At the end of the stream it is
  forwarded as it is.
"""

import json
from collections.abc import Iterator
from typing import Final

LINE_BYTES_MAX: Final = 64 << 10
"""A longer line is forwarded in chunks. This bounds the supervisor's memory."""


class LineRelay:
    """Splits the output of one process into lines."""

    def __init__(self, process: str, *, as_text: bool) -> None:
        self._process = process
        self._as_text = as_text

        self._rest = b""

    def feed(self, chunk: bytes) -> Iterator[str]:
        """The lines that `chunk` completes, with their line ends."""
        self._rest += chunk
        *lines, self._rest = self._rest.split(b"\n")
        for line in lines:
            yield self._format(line)
        while len(self._rest) > LINE_BYTES_MAX:
            yield self._format(self._rest[:LINE_BYTES_MAX])
            self._rest = self._rest[LINE_BYTES_MAX:]

    def end(self) -> Iterator[str]:
        """The unfinished line at the end of the stream."""
        if self._rest:
            yield self._format(self._rest)
            self._rest = b""

    def _format(self, line: bytes) -> str:
        text = line.decode("utf-8", "backslashreplace").rstrip("\r")
        if self._as_text:
            return f"[{self._process}] {text}\n"
        if text.startswith("{") and text.endswith("}"):
            return text + "\n"
        wrapped = {"level": "error", "process": self._process, "logger": "stderr", "message": text, "event": "other"}
        return json.dumps(wrapped, ensure_ascii=False) + "\n"
