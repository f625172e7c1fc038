"""Removes the part of a continuous backup before a timestamp, without the cluster.

Nothing is removed before all files that stay are verified, because older moments are the only substitute for damaged
ones. The state at the timestamp becomes a new base, and then older bases and segments are removed. After a crash at any
step, all moments from this timestamp on can be restored, and the next run removes what is left.
"""

import errno
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from nokv.backup.continuous.archive import Archive, Span, remove_tree
from nokv.backup.continuous.moments import time_of
from nokv.backup.continuous.replay import chain_at, verify_span
from nokv.backup.dump import BackupRefusedError
from nokv.backup.files import Directory, state_in, verify_chain, write_part
from nokv.backup.index import ALL_KEYS, FORMAT
from nokv.proto.ids import Ts, physical_ms
from nokv.runtime.files import sync_directory

WORK_NAME: Final = "pruning"
"""The directory for an unfinished base, and for directories that are being removed."""
FUTURE_MS_MAX: Final = 1_000
"""A moment up to this far in the future means now, because it may come from another clock."""


class Cut(NamedTuple):
    """A span that stays, its new first timestamp, and its newest base at or below this timestamp."""

    span: Span
    first: Ts
    base_ts: Ts


class PrunePlan(NamedTuple):
    """What a pruning removes."""

    dropped: list[Span]
    """The spans that are removed completely."""
    cuts: list[Cut]
    lost: list[tuple[Ts, Ts]]
    """The moments that cannot be restored afterwards, as intervals."""
    kept: list[tuple[Ts, Ts]]
    files: list[Path]


def plan_pruning(archive: Archive, before: Ts, now_ms: int) -> PrunePlan:
    """Find what `prune` removes, and make all its checks. REQUIRES: `reading` or `pruning`. Raises like `prune`."""
    spans = archive.spans()
    newest_ms = max([now_ms, *(physical_ms(span.state.position) for span in spans)])
    if physical_ms(before) > newest_ms + FUTURE_MS_MAX:
        raise BackupRefusedError(f"{time_of(before)} is in the future: give the first moment to keep")
    newest = max((at for at, span in enumerate(spans) if span.first is not None), default=0)
    plan, needed = PrunePlan([], [], [], [], []), list[tuple[Span, Ts]]()
    for at, span in enumerate(spans):
        state, bases = span.state, list(span.bases())
        if at < newest and (state.position < before or not bases):
            plan.dropped.append(span)
            plan.lost.extend((begin, state.position) for begin in bases[:1])
            plan.files.extend(_files_in(span.path))
            if archive.directory in span.bases().values():
                plan.files.extend(_base_files(archive, archive.directory))
        elif bases:
            first = min(before, state.position)
            if state.next_base and span is spans[-1]:
                first = min(first, state.next_base)
            base_ts = max((ts for ts in bases if ts <= first), default=bases[0])
            needed.append((span, base_ts))
            plan.kept.append((max(first, bases[0]), state.position))
            if bases[0] < first:
                plan.lost.append((bases[0], first))
            if base_ts <= first:
                plan.cuts.append(Cut(span, first, base_ts))
                plan.files.extend(_files_before(archive, span, first))
    _check_rights({archive.path, *(cut.span.path for cut in plan.cuts), *(file.parent for file in plan.files)})
    for span, base_ts in needed if plan.files else ():
        verify_span(span, base_ts)
    return plan


def _files_before(archive: Archive, span: Span, first: Ts) -> Iterator[Path]:
    for ts, base in span.bases().items():
        if ts < first:
            yield from _base_files(archive, base)
    yield from span.log.files_up_to(first, span.state.end)


def _base_files(archive: Archive, base: Directory) -> list[Path]:
    return _own_parts(archive) if base is archive.directory else _files_in(base.path)


def _own_parts(archive: Archive) -> list[Path]:
    """The parts of the ordinary backup that the follower has continued."""
    return sorted(archive.path.glob("part-*.nkb"))


def _files_in(path: Path) -> list[Path]:
    """Unlike `rglob`, this raises OSError for a directory that the user may not read."""
    entries = sorted(path.iterdir())
    return [file for entry in entries for file in (_files_in(entry) if entry.is_dir() else [entry])]


def _check_rights(directories: set[Path]) -> None:
    for path in sorted(directories):
        if not os.access(path, os.W_OK | os.X_OK, effective_ids=True):
            raise BackupRefusedError(
                f"this user may not change {path}, which belongs to the user with id {path.stat().st_uid}, so nothing "
                "was removed: prune as the follower's user. If another user has files there, prune once as root"
            )


def prune(archive: Archive, before: Ts, now_ms: int, approve: Callable[[PrunePlan], None] = lambda _plan: None) -> None:
    """Remove what only moments before a timestamp need. The newest restorable moment always stays.

    Args:
        approve: is called after all checks. It raises an exception to prevent the removal.

    Raises:
        BackupRefusedError: the timestamp is in the future, another pruner runs, or the user may not remove the files;
            nothing was changed.
        BackupDamagedError, OSError.
    """
    archive.index()
    _check_rights({archive.path})
    with archive.pruning():
        plan = plan_pruning(archive, before, now_ms)
        approve(plan)
        work = archive.path / WORK_NAME
        remove_tree(work)
        _make_directory(archive, work)
        try:
            _carry_out(archive, plan, work)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            remedy = "it needs space for one base and for the sorted changes; all kept moments can still be restored"
            raise OSError(error.errno, f"no space for a new base in {archive.path}: {remedy}") from error
        finally:
            remove_tree(work)


def _carry_out(archive: Archive, plan: PrunePlan, work: Path) -> None:
    for span in plan.dropped:
        with archive.removing():
            for base in span.bases().values():
                _remove_base(archive, base, work)
            _remove(span.path, work)
    for span, first, base_ts in plan.cuts:
        _remove_before(archive, span, base_ts, work)  # first, because a full disk has no space for a new base
        if base_ts < first:
            _write_base(archive, span, first, work)
            verify_chain(span.base_for(first))
            _remove_before(archive, span, first, work)
    if not archive.index().parts:
        for part in _own_parts(archive):
            part.unlink()


def _make_directory(archive: Archive, path: Path) -> None:
    """Create a directory that the owner of the backup can remove if this process is killed."""
    path.mkdir()
    archive.give_to_owner(path)


def _write_base(archive: Archive, span: Span, ts: Ts, work: Path) -> None:
    scratch, base = work / "changes", Directory(work / "base")
    _make_directory(archive, scratch)
    _make_directory(archive, base.path)
    chain = chain_at(span, ts, ALL_KEYS, scratch)
    parts = []
    for part in chain[-2][1].parts:
        pairs = state_in(chain, *part.bounds())
        parts.append(write_part(base, part, (pair for pair in pairs if not 0 < pair[2] <= physical_ms(ts))))
    base.write_index(msgspec.structs.replace(chain[-1][1], format=FORMAT, parts=tuple(parts), parent=None))
    archive.give_to_owner(base.path)
    span.add_base(base.path, ts)
    remove_tree(scratch)


def _remove_before(archive: Archive, span: Span, base_ts: Ts, work: Path) -> None:
    """Make an existing base the first one of its span."""
    older = [base for ts, base in span.bases().items() if ts < base_ts]
    with archive.removing():
        for base in older:
            _remove_base(archive, base, work)
        for segment in span.log.files_up_to(base_ts, span.state.end):
            segment.unlink()


def _remove_base(archive: Archive, base: Directory, work: Path) -> None:
    if base is archive.directory:  # its parts are removed last
        base.write_index(msgspec.structs.replace(archive.index(), parts=(), parent=None))
    else:
        _remove(base.path, work)


def _remove(path: Path, work: Path) -> None:
    path.rename(work / "removed")
    sync_directory(path.parent)
    remove_tree(work / "removed")
