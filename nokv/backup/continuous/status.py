"""Reports what a continuous backup can restore, and its problems. This needs no cluster and no permission to write."""

from typing import Final, NamedTuple

from nokv.backup.continuous.archive import Archive, Span
from nokv.backup.continuous.replay import verify_span
from nokv.backup.errors import BackupDamagedError
from nokv.backup.files import check_sizes
from nokv.proto.ids import Ts
from nokv.settings.units import duration_text
from nokv.system import clocks

LAG_MS_MAX: Final = 300_000
"""A larger lag is reported as a problem: the follower hangs, or cannot reach the cluster or the storage."""


class SpanStatus(NamedTuple):
    """A span can restore the moments from its first base to `last`."""

    bases: list[Ts]
    last: Ts
    gap: str


class Status(NamedTuple):
    """The state of a continuous backup."""

    spans: list[SpanStatus]
    size_bytes: int
    is_followed: bool
    lag_ms: int | None
    problems: list[str]


def span_statuses(spans: list[Span]) -> list[SpanStatus]:
    """The status of each span. Raises OSError."""
    return [SpanStatus(list(span.bases()), span.state.position, span.state.gap) for span in spans]


def status_of(archive: Archive) -> Status:
    """Look for the follower and for all files, without reading the data.

    Raises:
        BackupRefusedError, BackupDamagedError, OSError.
    """
    archive.index()
    problems = []
    with archive.reading():
        try:
            archive.read_spans(_check_files, strict=True)
        except BackupDamagedError as error:
            problems.append(str(error))
        spans = archive.read_spans(span_statuses)
    if not (spans and spans[-1].bases):
        problems.append("the newest moments cannot be restored: their base is missing or not complete yet")
    is_followed = archive.is_followed()
    state = None if (last := archive.last_span()) is None else last.state
    lag_ms = None if state is None else max(0, clocks.wall_ms() - state.time_at(state.position).wall_ms)
    if not is_followed:
        problems.append("no follower advances the backup: start `backup --follow`, or see its output")
    elif lag_ms is not None and lag_ms > LAG_MS_MAX:
        problems.append(f"the follower is more than {duration_text(LAG_MS_MAX)} behind: see its output")
    return Status(spans, archive.size_bytes(), is_followed, lag_ms, problems)


def _check_files(spans: list[Span]) -> None:
    for span in spans:
        span.check_first_base()
        for ts in span.bases():
            check_sizes(span.base_for(ts))
        span.log.check_segments(span.first or span.state.end.segment, span.state.end)


def verify_archive(archive: Archive) -> None:
    """Check every file, and that some moment can be restored. Raises like `status_of`."""

    def verify(spans: list[Span]) -> None:
        for span in spans:
            span.check_first_base()
            verify_span(span)
        if all(span.first is None for span in spans):
            raise BackupDamagedError(f"{archive.path} can restore no moment: its base is missing or not complete yet")

    with archive.reading():
        archive.read_spans(verify, strict=True)
