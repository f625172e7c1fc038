"""The state of a continuous backup at a timestamp, as a chain of ordinary backups that a restore can read.

The log is in commit order, and a restore needs the last change of each key in key order. So the changes are sorted in
runs that fit into memory, and the runs are merged into a temporary incremental backup on top of the base.
"""

import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import count
from operator import itemgetter
from pathlib import Path
from typing import Final

import msgspec

from nokv.access.rights import KeySet
from nokv.backup.blocks import Change
from nokv.backup.continuous.archive import Archive, Span, covered
from nokv.backup.continuous.moments import time_of
from nokv.backup.errors import BackupRefusedError
from nokv.backup.files import Chain, Directory, overlay, verify_chain, write_part
from nokv.backup.index import Part
from nokv.proto.ids import LATEST, Ts, physical_ms
from nokv.proto.kv import KeyChange

RUN_BYTES: Final = 64 << 20
"""Memory for the changes of one run."""
CHANGE_BYTES: Final = 250
"""Estimated memory that a change needs in addition to its key and value."""
RUNS_MAX: Final = 64
"""Maximum number of sorted runs that are merged at once. Each run needs memory for one block."""
CATCH_UP_S: Final = 10.0
"""How long a restore waits for a running follower to reach a moment that has only just passed."""
POLL_S: Final = 0.1

_key: Final = itemgetter(0)


def span_at(archive: Archive, at: Ts | None) -> tuple[Span, Ts]:
    """Return the newest span that can restore the timestamp `at`, and this timestamp. If `at` is None, the newest
    restorable timestamp is used.

    Raises:
        BackupRefusedError: the timestamp cannot be restored.
        BackupDamagedError, OSError.
    """
    due = time.monotonic() + CATCH_UP_S
    while True:
        spans = archive.spans()
        for span in reversed(spans):
            if (first := span.first) is not None and (at is None or first <= at <= span.state.position):
                return span, span.state.position if at is None else at
        if at is None or not spans:
            raise BackupRefusedError(f"{archive.path} covers {covered(spans)}")
        is_near = 0 <= physical_ms(at) - physical_ms(spans[-1].state.position) <= CATCH_UP_S * 1000
        if not (is_near and time.monotonic() < due and archive.is_followed()):
            raise BackupRefusedError(
                f"{time_of(at)} is {_place(spans, at)}: {archive.path} covers {covered(spans)}",
            )
        time.sleep(POLL_S)


def _place(spans: Sequence[Span], at: Ts) -> str:
    """Describe where a timestamp lies that is in no span, for an error message."""
    later = next((span for span in spans if at <= span.state.position), None)
    if later is None:
        return "after the end of the backup"
    return "before the beginning of the backup" if later is spans[0] else f"in a gap ({later.state.gap})"


def chain_at(span: Span, at: Ts, keys: KeySet, scratch: Path) -> Chain:
    """A verified chain with the state of `keys` at a timestamp of a span. Its last backup is written to `scratch`.

    Raises:
        BackupDamagedError, OSError.
    """
    base = span.base_for(at)
    verify_chain(base, keys, keep=True)
    changes = span.log.changes(base[-1][1].ts, at, span.state.end)
    directory = Directory(scratch)
    part = _sorted(directory, (change for change in changes if keys.has(change.key)))
    directory.verify(part)  # finds the positions at which a restore begins to read
    index = msgspec.structs.replace(base[-1][1], ts=at, made=span.state.time_at(at).made, parts=(part,))
    return [*base, (directory, index)]


def verify_span(span: Span, since: int = 0) -> None:
    """Check the bases of a span that are at or above a timestamp, and the log from the first of these bases on.

    Raises:
        BackupDamagedError, OSError.
    """
    bases = [ts for ts in span.bases() if ts >= since]
    for ts in bases:
        verify_chain(span.base_for(ts))
    for _change in span.log.changes(next(iter(bases), span.state.end.segment), LATEST, span.state.end):
        pass


def _sorted(directory: Directory, changes: Iterable[KeyChange]) -> Part:
    """Write the last change of each key to a part. `changes` are in commit order."""
    names = (Part(f"run-{number}.nkb", "", "") for number in count())
    runs: list[Part] = []
    for run in _runs(changes):
        runs.append(write_part(directory, next(names), run))
        run.clear()
        if len(runs) == RUNS_MAX:
            runs = [_merged(directory, runs, next(names))]
    return runs[0] if len(runs) == 1 else _merged(directory, runs, next(names))


def _runs(changes: Iterable[KeyChange]) -> Iterator[list[Change]]:
    latest: dict[bytes, Change] = {}
    size_bytes = 0
    for change in changes:
        replaced = latest.get(change.key)
        size_bytes += len(change.value or b"")
        size_bytes += CHANGE_BYTES + len(change.key) if replaced is None else -len(replaced[1] or b"")
        latest[change.key] = change.key, change.value, change.expire_ms
        if size_bytes >= RUN_BYTES:
            yield sorted(latest.values(), key=_key)
            latest = {}
            size_bytes = 0
    yield sorted(latest.values(), key=_key)


def _merged(directory: Directory, runs: Sequence[Part], part: Part) -> Part:
    """Replace runs by one part. For each key, the latest run wins."""
    levels = ((change for block in directory.blocks(run) for change in block) for run in runs)
    merged = write_part(directory, part, overlay(*levels))
    for run in runs:
        (directory.path / run.file).remove()
    return merged
