"""The type of an event, and the list in which a core returns events to its loop. Nothing here does I/O."""

from collections import deque
from collections.abc import Mapping
from string import Formatter
from typing import Final, Literal, NamedTuple, Protocol

Level = Literal["debug", "info", "warning", "error", "critical"]

RECORDS_MAX: Final = 100_000
"""The most events in a journal. The loop takes them after each pass, so only a core without a loop reaches this."""


class EventType:
    """One sort of line in the log."""

    def __init__(
        self,
        name: str,
        level: Level,
        text: str,
        *,
        kind: str = "",
        details: tuple[str, ...] = (),
        logger: str = "",
        delay: str = "",
    ) -> None:
        """Declare an event.

        Args:
            text: the message, as a template for `str.format`. Its names are the fields of the event.
            kind: the word under which the status page and `top` list the event. Without it, the event is only logged.
            details: fields that the text format appends as `name=value`.
            logger: the name of the logger, if it is not that of the module that writes the event.
            delay: for an event that reports a delay, the field with its milliseconds. An overloaded process has many
                such events, and `log.sample_delays` reduces them to samples and a summary.
        """
        self.name: Final = name
        self.level: Final = level
        self.text: Final = text
        self.kind: Final = kind
        self.details: Final = details
        self.logger: Final = logger
        self.delay: Final = delay
        named = [field for _literal, field, _format, _conversion in Formatter().parse(text) if field]
        self.fields: Final = tuple(dict.fromkeys([*named, *details]))


class Record(NamedTuple):
    """An event that has happened."""

    type: EventType
    fields: Mapping[str, object]

    @property
    def message(self) -> str:
        """The event as one line of text."""
        return one_line(self.type.text.format_map(self.fields))


class LogEvent(Protocol):
    """A function that takes an event, as `Journal.add` does."""

    def __call__(self, event: EventType, /, **fields: object) -> None: ...


class Journal:
    """The events of a core that its loop has not written yet."""

    def __init__(self) -> None:
        self.records: Final[deque[Record]] = deque(maxlen=RECORDS_MAX)

    def add(self, event: EventType, /, **fields: object) -> None:
        """Record an event with all its fields."""
        assert fields.keys() == set(event.fields), f"{event.name} has the fields {event.fields}, not {tuple(fields)}"
        self.records.append(Record(event, fields))

    def take(self) -> list[Record]:
        """Remove and return the events, the oldest first."""
        records = list(self.records)
        self.records.clear()
        return records


def one_line(text: str) -> str:
    """Escape line breaks and other control characters, so that a user's text cannot pose as a line of the log."""
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)
