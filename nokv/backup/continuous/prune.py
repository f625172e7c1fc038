"""Removes the part of a continuous backup before a timestamp, without the cluster.

Nothing is removed before all files that stay are verified, because an operator needs the older moments if the newer
moments are damaged. The state at the timestamp becomes a new base, and then older bases and segments are removed. After
a crash at any step, all moments from this timestamp on can be restored, and the next run removes what is left.

An ordinary backup that the follower has continued is only hidden, because increments may build on its files.
"""

import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from shutil import rmtree
from tempfile import mkdtemp
from typing import Final, NamedTuple

import msgspec

from nokv.backup.continuous.archive import STATE_NAME, Archive, Span
from nokv.backup.continuous.locks import PRUNE_LOCK
from nokv.backup.continuous.moments import time_of
from nokv.backup.continuous.replay import chain_at, verify_span
from nokv.backup.errors import BackupDamagedError, BackupRefusedError
from nokv.backup.files import Directory, chain, state_in, verify_chain, write_part
from nokv.backup.index import ALL_KEYS, BOOK_NAME, FORMAT, Part
from nokv.backup.locations.location import Location
from nokv.backup.setup import SETUP_NAMES, read_setup
from nokv.proto.ids import LATEST, Ts, physical_ms
from nokv.runtime.files import sync_directory

WORK_NAME: Final = "pruning"
"""The directory for an unfinished base. An obsolete base is also renamed to this name before its files are removed.
Moving the base into a new directory instead would fail on a full disk."""
FUTURE_MS_MAX: Final = 1_000
"""A requested moment may be up to this far in the future, because it may come from another machine's clock."""
_RIVAL: Final = "another `backup --prune` runs"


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
    files: list[tuple[Location, int]]
    """The files that are removed, with their sizes."""


def plan_pruning(archive: Archive, before: Ts, now_ms: int) -> PrunePlan:
    """Find what `prune` would remove, and make all its checks. Raises the same errors as `prune`.

    REQUIRES: the caller is inside `Archive.reading`, or holds the pruner's lock.
    """
    return archive.read_spans(partial(_plan, archive, before, now_ms))


def _plan(archive: Archive, before: Ts, now_ms: int, spans: list[Span]) -> PrunePlan:
    _refuse_future(before, now_ms, spans)

    # Two rules keep the newest restorable moment. First, `newest` is the index of the last span with a complete base,
    # and only spans before it are dropped. Second, `_first_kept` limits the cut of each span.
    newest = max((at for at, span in enumerate(spans) if span.first is not None), default=0)
    plan = PrunePlan(dropped=[], cuts=[], lost=[], kept=[], files=[])
    needed = list[tuple[Span, Ts]]()
    for at, span in enumerate(spans):
        position = span.state.position
        bases = list(span.bases())
        if at < newest and (position < before or not bases):
            plan.dropped.append(span)
            plan.lost.extend((begin, position) for begin in bases[:1])
            plan.files.extend(span.path.walk())
        elif bases:
            first = _first_kept(span, before, is_last=span is spans[-1])
            base_ts = max((ts for ts in bases if ts <= first), default=bases[0])
            needed.append((span, base_ts))
            plan.kept.append((max(first, bases[0]), position))
            if bases[0] < first:
                plan.lost.append((bases[0], first))
            if base_ts <= first:
                plan.cuts.append(Cut(span, first, base_ts))
                plan.files.extend(_files_before(archive, span, first))

    _check_rights(_changed_directories(archive, plan))
    if plan.files or plan.lost:
        for span, base_ts in needed:
            verify_span(span, base_ts)
    return plan


def _refuse_future(before: Ts, now_ms: int, spans: list[Span]) -> None:
    newest_ms = max([now_ms, *(physical_ms(span.state.position) for span in spans)])
    if physical_ms(before) > newest_ms + FUTURE_MS_MAX:
        raise BackupRefusedError(f"{time_of(before)} is in the future: give the first moment to keep")


def _first_kept(span: Span, before: Ts, *, is_last: bool) -> Ts:
    """The first kept moment is at most the span's newest moment (its position), even if `before` is later."""
    first = min(before, span.state.position)
    if is_last and span.state.next_base:
        return min(first, span.state.next_base)
    return first


def _changed_directories(archive: Archive, plan: PrunePlan) -> set[Path | None]:
    written = {archive.path.local, *(cut.span.path.local for cut in plan.cuts)}
    return written | {file.local and file.local.parent for file, _size in plan.files}


def _files_before(archive: Archive, span: Span, first: Ts) -> Iterator[tuple[Location, int]]:
    for base in _bases_before(archive, span, first):
        yield from base.path.walk()
    yield from span.log.files_up_to(first, span.state.end)


def _bases_before(archive: Archive, span: Span, first: Ts) -> list[Directory]:
    """The bases to remove, which excludes the ordinary backup in the top directory."""
    return [base for ts, base in span.stored_bases().items() if ts < first and base is not archive.directory]


def _check_rights(directories: set[Path | None]) -> None:
    for path in sorted(filter(None, directories)):
        if not os.access(path, os.W_OK | os.X_OK, effective_ids=True):
            raise BackupRefusedError(
                f"this user may not change {path}, which belongs to the user with id {path.stat().st_uid}, so nothing "
                "was removed: prune as the follower's user. If another user has files there, prune once as root"
            )


def prune(archive: Archive, before: Ts, now_ms: int, approve: Callable[[PrunePlan], None] = lambda _plan: None) -> None:
    """Remove the files that are needed only for moments before a timestamp. The newest restorable moment always stays
    (see `_plan`).

    Args:
        approve: is called after all checks. It raises an exception to prevent the removal.

    Raises:
        BackupRefusedError: the timestamp is in the future, another pruner runs, or the user may not remove the files.
        BackupDamagedError, OSError.
    """
    archive.index()
    _check_rights({archive.path.local})
    with archive.locks.alone(PRUNE_LOCK, _RIVAL) if archive.locks else nullcontext():
        plan = plan_pruning(archive, before, now_ms)
        approve(plan)
        work = archive.path / WORK_NAME
        work.remove_tree()
        archive.path.make()  # in an object store, this checks that the server supports conditional writes
        try:
            _carry_out(archive, plan, work)
        except BackupDamagedError as error:
            if any(cut.span.mark() > cut.base_ts and cut.span.mark() != cut.first for cut in plan.cuts):
                raise BackupRefusedError(f"{archive.path} is in use: {_RIVAL}") from error
            raise
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            remedy = "it needs space for one base and for the sorted changes; all kept moments can still be restored"
            place = archive.path if archive.path.plain else f"{archive.path} or $TMPDIR"
            raise OSError(error.errno, f"no space for a new base in {place}: {remedy}") from error
        finally:
            work.remove_tree()


def _carry_out(archive: Archive, plan: PrunePlan, work: Location) -> None:
    for span in plan.dropped:
        with _removing(archive, span, LATEST):
            for base in _bases_before(archive, span, LATEST):
                _remove(base.path, work)
            _remove(span.path, work)
    for path in archive.hidden_spans():
        _remove(path, work)
    for span, first, base_ts in plan.cuts:
        # First remove the files that are older than the existing base, because the disk may otherwise be too full for
        # the new base.
        _remove_before(archive, span, base_ts, work)
        if base_ts < first:
            _write_base(archive, span, first, work)
            verify_chain(chain(Directory(span.base_path(first))))
            _remove_before(archive, span, first, work)
    if archive.locks is None:
        _renew(archive, plan)


def _renew(archive: Archive, plan: PrunePlan) -> None:
    """Upload old files again if they are still needed. Otherwise a lifecycle rule of the bucket could remove them,
    because they can be older than the first moment that is kept."""
    archive.directory.begin(archive.index())
    files = [span.path / name for span in archive.spans() for name in (*SETUP_NAMES, span.state.end.last.name)]
    for span, first, base_ts in plan.cuts:
        if first == base_ts:  # the follower has not advanced, so no new base replaces this base
            for base, index in span.base_for(first):
                files += [base.path / name for name in (BOOK_NAME, *SETUP_NAMES, *(part.file for part in index.parts))]
        if first in (span.state.position, span.state.next_base):
            files += [later.path / STATE_NAME for later in archive.spans() if later.number >= span.number]
            # Leave out the span.json of the last span while a follower runs. A follower of version 0.4 would conclude
            # from the renewed file that another follower has taken over.
            if archive.is_followed():
                files.pop()
    for file in (archive.path / BOOK_NAME, *files):
        file.renew()


def _give_to_owner(archive: Archive, path: Location) -> None:
    if archive.locks is not None and path.local is not None:
        archive.locks.give_to_owner(path.local)


@contextmanager
def _scratch_directory(parent: Path | None) -> Iterator[Path]:
    """A private temporary directory. A relative path stays relative, because after `sudo -u` the user may have no
    access to the parents of the working directory."""
    made = Path(mkdtemp(prefix="nokv-prune-", dir=parent))
    path = made if parent is None else parent / made.name
    try:
        yield path
    finally:
        with suppress(FileNotFoundError):
            rmtree(path)


def _write_base(archive: Archive, span: Span, ts: Ts, work: Location) -> None:
    base = Directory(span.base_path(ts).draft(work / "base"))
    base.path.make()
    # The scratch files are not encrypted, so `work` holds them only if the backup is local and unencrypted.
    with _scratch_directory(work.plain) as scratch:
        _give_to_owner(archive, work)  # the backup's owner must be able to remove `work` if this process is killed
        state = chain_at(span, ts, ALL_KEYS, scratch)
        parts = tuple(Part(part.file, part.start, part.end) for part in state[-2][1].parts)
        index = base.begin(msgspec.structs.replace(state[-1][1], format=FORMAT, parts=parts, parent=None))
        for part in (part for part in index.parts if not part.done):
            pairs = (pair for pair in state_in(state, *part.bounds()) if not 0 < pair[2] <= physical_ms(ts))
            base.add_part(index, write_part(base, part, pairs))
    setup, fault = read_setup(span.path, index.nokv)
    if not fault:  # a base can be restored alone
        setup.write(base.path)
    _give_to_owner(archive, base.path)
    span.base_path(ts).publish(base.path)


@contextmanager
def _removing(archive: Archive, span: Span, before: Ts) -> Iterator[None]:
    """Keep readers from using the files that are about to be removed, which serve only moments before `before`."""
    # A local directory needs marks (files that hide pruned bases) only to hide the ordinary backup in it, or if it was
    # copied from a bucket with its marks.
    with nullcontext() if archive.locks is None else archive.locks.removing():
        if archive.locks is None or span.mark() or _hides_own_base(archive, span, before):
            archive.mark_pruned(span, before)
        yield


def _hides_own_base(archive: Archive, span: Span, before: Ts) -> bool:
    return any(ts < before and base is archive.directory for ts, base in span.stored_bases().items())


def _remove_before(archive: Archive, span: Span, base_ts: Ts, work: Location) -> None:
    """Make an existing base the first one of its span."""
    older = _bases_before(archive, span, base_ts)
    with _removing(archive, span, base_ts):
        for base in older:
            _remove(base.path, work)
        for segment, _size in span.log.files_up_to(base_ts, span.state.end):
            segment.remove()


def _remove(path: Location, work: Location) -> None:
    if path.local is not None and work.local is not None:
        work.remove_tree()
        path.local.rename(work.local)
        sync_directory(path.local.parent)
        path = work
    path.remove_tree()
