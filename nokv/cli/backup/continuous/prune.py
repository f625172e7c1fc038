"""Removes the part of a continuous backup before a timestamp, without the cluster.

The state at the timestamp becomes a new base, and then older bases and segments are removed. After a crash at any step,
all moments from this timestamp on can be restored, and the next run removes what is left.
"""

import errno
from pathlib import Path
from typing import Final

import msgspec

from nokv.cli.backup.continuous.archive import Archive, Span, remove_tree
from nokv.cli.backup.continuous.moments import time_of
from nokv.cli.backup.continuous.replay import chain_at
from nokv.cli.backup.dump import BackupRefusedError
from nokv.cli.backup.files import Directory, state_in, sync_directory, verify_chain, write_part
from nokv.cli.backup.index import FORMAT
from nokv.client.routing.key_range import EVERYTHING
from nokv.proto.ids import Ts, physical_ms

WORK_NAME: Final = "pruning"
"""The directory for an unfinished base, and for directories that are being removed."""
FUTURE_MS_MAX: Final = 1_000
"""A moment up to this far in the future means now, because it may come from another clock."""


def prune(archive: Archive, before: Ts, now_ms: int) -> None:
    """Remove what only moments before a timestamp need. The newest restorable moment always stays.

    Raises:
        BackupRefusedError: the timestamp is in the future, or another pruner runs; nothing was changed.
        BackupDamagedError, OSError.
    """
    archive.index()
    with archive.pruning():
        spans = archive.spans()
        newest_ms = max([now_ms, *(physical_ms(span.state.position) for span in spans)])
        if physical_ms(before) > newest_ms + FUTURE_MS_MAX:
            raise BackupRefusedError(f"{time_of(before)} is in the future: give the first moment to keep")
        work = archive.path / WORK_NAME
        remove_tree(work)
        work.mkdir()
        try:
            _prune_spans(archive, spans, before, work)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            remedy = "it needs space for one base and for the sorted changes; all kept moments can still be restored"
            raise OSError(error.errno, f"no space for a new base in {archive.path}: {remedy}") from error
        finally:
            remove_tree(work)


def _prune_spans(archive: Archive, spans: list[Span], before: Ts, work: Path) -> None:
    newest = max((at for at, span in enumerate(spans) if span.first is not None), default=0)
    for at, span in enumerate(spans):
        state = span.state
        if at < newest and (state.position < before or span.first is None):
            with archive.removing():
                for base in span.bases().values():
                    _remove_base(archive, base, work)
                _remove(span.path, work)
            continue
        first = min(before, state.position)
        if state.next_base and span is spans[-1]:
            first = min(first, state.next_base)
        if older := [ts for ts in span.bases() if ts <= first]:
            _remove_before(archive, span, older[-1], work)  # first, because a full disk has no space for a new base
            if older[-1] < first:
                _write_base(span, first, work)
                _remove_before(archive, span, first, work)
    if not archive.index().parts:
        for part in archive.path.glob("part-*.nkb"):
            part.unlink()


def _write_base(span: Span, ts: Ts, work: Path) -> None:
    scratch, base = work / "changes", Directory(work / "base")
    scratch.mkdir()
    base.path.mkdir()
    chain = chain_at(span, ts, EVERYTHING, scratch)
    parts = []
    for part in chain[-2][1].parts:
        pairs = state_in(chain, *part.bounds())
        parts.append(write_part(base, part, (pair for pair in pairs if not 0 < pair[2] <= physical_ms(ts))))
    base.write_index(msgspec.structs.replace(chain[-1][1], format=FORMAT, parts=tuple(parts), parent=None))
    span.add_base(base.path, ts)
    remove_tree(scratch)


def _remove_before(archive: Archive, span: Span, base_ts: Ts, work: Path) -> None:
    """Make an existing base the first one of its span."""
    older = [base for ts, base in span.bases().items() if ts < base_ts]
    if older:
        verify_chain(span.base_for(base_ts))  # the older bases are the only substitute for a damaged one
    with archive.removing():
        for base in older:
            _remove_base(archive, base, work)
        span.log.remove_up_to(base_ts, span.state.end)


def _remove_base(archive: Archive, base: Directory, work: Path) -> None:
    if base is archive.directory:  # its parts are removed last
        base.write_index(msgspec.structs.replace(archive.index(), parts=(), parent=None))
    else:
        _remove(base.path, work)


def _remove(path: Path, work: Path) -> None:
    path.rename(work / "removed")
    sync_directory(path.parent)
    remove_tree(work / "removed")
