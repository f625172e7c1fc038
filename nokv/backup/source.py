"""Finds and verifies what a restore reads: an ordinary backup with its parents, or a moment of a continuous backup."""

from contextlib import ExitStack
from functools import partial
from operator import attrgetter
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from msgspec.structs import replace

from nokv.access.rights import KeySet
from nokv.backup.continuous.archive import ROLLED_BACK, Archive, Span, covered
from nokv.backup.continuous.moments import time_of
from nokv.backup.continuous.replay import chain_at, span_at
from nokv.backup.errors import BackupRefusedError
from nokv.backup.files import Chain, Directory, chain, verify_chain
from nokv.backup.index import BackupIndex
from nokv.backup.locations.location import Location
from nokv.backup.setup import SETUP_NAMES
from nokv.proto.ids import Ts


class Source(NamedTuple):
    """The state to restore. Only a continuous backup has the last four fields."""

    chain: Chain
    newest: BackupIndex
    """An index with the last known time of the backup's cluster. The timestamps after a restore must exceed this
    time."""
    setup_directory: Location
    """The directory with the last known setup of the backup's cluster, if the backup has a setup."""
    origin: Ts = Ts(0)
    """The first timestamp of the cluster history to which the state belongs. It identifies that history."""
    lead_ms: int = 0
    """How far the times of the backup are ahead of the nodes' clocks."""
    choices: str = ""
    """A text that lists all restorable times. It is set only if the newest moment is not a safe default for a restore
    into the same cluster. `_check_default_moment` in restore_plan.py then refuses such a restore. The newest moment is
    unsafe in two cases. If a follower runs, it has also recorded the mistake that the operator wants to undo. If the
    backup has a gap, the operator may want the state before the gap."""
    follows_other_history: bool = False
    """Whether no moment was chosen, and the backup has, or may have, earlier moments of another history."""


def open_source(files: ExitStack, directory: Directory, at: Ts | None, keys: KeySet) -> Source:
    """The state of `keys` at a timestamp, by default the newest one. Its files exist until `files` is closed.

    Raises:
        BackupRefusedError: the backup does not have this moment.
        BackupDamagedError: a file that the state needs is damaged.
        OSError: the disk failed.
    """
    archive = Archive(directory.path)
    files.enter_context(archive.reading())
    if not archive.exists() or (archive.index().parts and archive.last_span() is None):
        return _ordinary(directory, at, keys)
    return archive.read_spans(partial(_continuous, files, archive, at, keys))


def _continuous(files: ExitStack, archive: Archive, at: Ts | None, keys: KeySet, spans: list[Span]) -> Source:
    span, ts = span_at(archive, at)
    state = span.state
    found = chain_at(span, ts, keys, Path(files.enter_context(TemporaryDirectory(prefix="nokv-restore-"))))
    last = max(
        (other.state for other in (span, *spans) if other.state.origin == state.origin), key=attrgetter("position")
    )
    newest = replace(found[-1][1], ts=last.position, made=last.time_at(last.position).made)
    earlier = [other for other in spans if other.number < span.number and other.first is not None]
    has_unreadable = len(archive.span_numbers()) > len(spans)
    is_other = has_unreadable or any(not _is_one_history(spans, other, span) for other in earlier)
    choices = covered(spans) if at is None and (earlier or is_other or archive.is_followed()) else ""
    has_setup = any(span.path.entries(name).files for name in SETUP_NAMES)
    setup_directory = span.path if has_setup else found[-2][0].path
    return Source(found, newest, setup_directory, state.origin, state.lead_ms, choices, at is None and is_other)


def _is_one_history(spans: list[Span], first: Span, last: Span) -> bool:
    """Whether the cluster of `last` had all commits of `first`. A cluster that was started from older disks keeps its
    origin."""
    gaps = [span.state.gap for span in spans if first.number < span.number <= last.number]
    return first.state.origin == last.state.origin and ROLLED_BACK not in gaps


def _ordinary(directory: Directory, at: Ts | None, keys: KeySet) -> Source:
    found = chain(directory)
    newest = found[-1][1]
    if at not in (None, newest.ts):
        raise BackupRefusedError(
            f"{directory.path} has only the moment {time_of(newest.ts)}: omit --at; other moments need --follow"
        )
    verify_chain(found, keys, keep=True)
    return Source(found, newest, directory.path)
