"""Collects the output of an interaction script: log lines of the nodes above a certain level, and the output of
commands. At the level NONE, commands write no output either."""

from collections.abc import Iterator
from contextlib import contextmanager

LEVELS = ("DEBUG", "INFO", "WARN", "ERROR", "FATAL", "NONE")


class Output:
    """Collects text, and serves as the log sink of the Raft core."""

    def __init__(self) -> None:
        self.level = 0
        self._parts: list[str] = []

    @property
    def quiet(self) -> bool:
        """Whether nothing is written."""
        return self.level == len(LEVELS) - 1

    def set_level(self, name: str) -> str | None:
        """Write only log lines of at least this level. Returns an error text if the level does not exist."""
        if name.upper() not in LEVELS:
            return f"log levels must be either of [{' '.join(LEVELS)}]"
        self.level = LEVELS.index(name.upper())
        return None

    def take(self) -> str:
        """Return everything that was written since the last call."""
        text = "".join(self._parts)
        self._parts.clear()
        return text

    def write(self, text: str) -> None:
        """Write output of a command."""
        if not self.quiet:
            self._parts.append(text)

    def line(self, text: str) -> None:
        """Write a line of a command's output."""
        self.write(f"{text}\n")

    @contextmanager
    def indented(self) -> Iterator[None]:
        """Indent the output of the `with` block, and end its last line."""
        outer, self._parts = self._parts, []
        try:
            yield
        finally:
            inner, self._parts = self.take(), outer
            outer.extend(f"  {line}\n" for line in inner.splitlines())

    def debug(self, text: str) -> None:
        """Write a log line."""
        self._log(0, text)

    def info(self, text: str) -> None:
        """Write a log line."""
        self._log(1, text)

    def warning(self, text: str) -> None:
        """Write a log line."""
        self._log(2, text)

    def error(self, text: str) -> None:
        """Write a log line."""
        self._log(3, text)

    def _log(self, level: int, text: str) -> None:
        if level >= self.level:
            self.line(f"{LEVELS[level]} {text}")
