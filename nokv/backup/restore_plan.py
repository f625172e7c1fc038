"""Finds out what a restore changes, and makes all its checks, without changing the cluster.

A fault that is found half way would leave a cluster that has neither its old state nor that of the backup. So the plan
checks the moment, all blocks, the selection, and each key against the user's permissions and the cluster's limits.

A restore concerns only the ranges that are both selected and in the backup. Other keys need no permissions.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final, NamedTuple

from msgspec import Struct

import nokv
from nokv.access.rights import KeySet, own_rights
from nokv.backup.blocks import EXPIRY, KEY, VALUE, Pair, may_have
from nokv.backup.clocks import cluster_time, source_time_ms
from nokv.backup.dump import PAGE
from nokv.backup.errors import BackupDamagedError, BackupRefusedError
from nokv.backup.files import Chain, Directory, state_blocks, state_in
from nokv.backup.index import LOSSES_NAME, SALVAGE_FORMAT, outside, ranges_in
from nokv.backup.locations.threads import in_thread
from nokv.backup.renaming import UNCHANGED, Renaming
from nokv.backup.restore_order import definitions_in, is_definition, may_have_collections
from nokv.backup.restore_space import NeededSpace
from nokv.backup.restore_tables import TableMerge, check_whole_tables
from nokv.backup.selection import ALL, Selection, Warn, first_key_in
from nokv.backup.setup_restore import DEFAULT_SETUP, SetupOptions, SetupPlan, plan_setup_of
from nokv.backup.source import Source, open_source
from nokv.client.key_range import EVERYTHING, KeyRange, successor
from nokv.client.limits import Limits
from nokv.client.tail import history_of
from nokv.proto.gateway_keys import MARK, MESSAGES, NAME_BYTES_MAX, STEM, STEM_DIGEST_BYTES
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.key_text import escaped
from nokv.proto.region import KEY_BYTES_MAX
from nokv.proto.table_keys import unfinished_table_name
from nokv.settings.units import duration_text

JUMP_MS_MAX: Final = 3_000
"""A restore may move the oracle forward by this much even if existing keys then expire early. Programs must tolerate
such a jump anyway, because a crash of the oracle's leader causes it too."""
KEYS_SHOWN_MAX: Final = 10


class Restored(Struct, frozen=True):
    """The result of a restore: how many values were written, how many had expired and were skipped, and the timestamps
    of the backups, beginning with the full backup.

    - `kept` and `deleted` count the keys of the cluster that the backup lacks.
    - `jump_ms` says how far the oracle was moved forward.
    - `missing` lists the ranges about which the backup knows nothing.
    - `lead_ms` says how far the times of the backup are ahead of the nodes' clocks.
    """

    keys: int
    value_bytes: int
    expired: int
    chain: tuple[int, ...]
    kept: int
    deleted: int
    jump_ms: int
    missing: tuple[KeyRange, ...]
    lead_ms: int


class RestorePlan(NamedTuple):
    """A restore that has passed all checks."""

    source: Source
    ranges: list[KeyRange]
    """The restored key ranges as they are in the cluster, that is, after the renaming."""
    is_own: bool
    """The backup is from the present history of this cluster, so both have the same clock."""
    reset_clock: bool
    expected: Restored
    """The result if no program writes meanwhile."""
    overwritten: int
    """The number of keys that are both in the cluster and in the backup."""
    first_deleted: list[bytes]
    renaming: Renaming
    setup: SetupPlan
    heads: list[Pair] | None
    """The keys to write early (restore_order.py). None if they depend on the batches, because of Redis collections."""
    unchanged: int = 0
    """The number of overwritten keys that have the value and the expiry of the backup."""
    # Keys of tables, such as outdated index entries, that are deleted even without `replace` (restore_tables.py).
    stale: Sequence[bytes] = ()
    merged: Mapping[bytes, bytes] = {}  # values that are written instead of those in the backup


class Timing(NamedTuple):
    """How the clocks of the backup and the cluster relate. `source_ms` is the time that the backup's oracle would show
    now. `shift_ms` is added to each expiry time. `jump_ms` says how far this cluster's oracle must move forward."""

    source_ms: int
    shift_ms: int
    jump_ms: int


class _Writes(NamedTuple):
    """A summary of the pairs that a restore writes."""

    keys: int
    size_bytes: int
    collections: set[bytes]
    """The names of the Redis collections among the pairs."""
    heads: list[Pair] | None
    """See RestorePlan."""


class _Changes(Struct):
    """What a restore does to the keys that the cluster has already. `RestorePlan` and `Restored` explain the fields."""

    overwritten: int = 0
    unchanged: int = 0
    kept: int = 0
    deleted: int = 0
    first_deleted: list[bytes] = []
    stale: list[bytes] = []
    merged: dict[bytes, bytes] = {}


class LivePairs:
    """The pairs that a restore writes into some ranges of the cluster, with their renamed keys. Pairs that have expired
    at `now_ms` are left out. Messages of Redis PUBLISH count as expired, because subscribers would otherwise get them
    again."""

    def __init__(self, chain: Chain, ranges: Sequence[KeyRange], now_ms: int, renaming: Renaming) -> None:
        self.ranges: Final = ranges
        self.expired = 0
        """Counts the pairs that were left out."""
        self._chain: Final = chain
        self._now_ms: Final = now_ms
        self._renaming: Final = renaming

    def blocks(self, start: bytes = b"", end: bytes = b"") -> Iterator[list[Pair]]:
        """The pairs between two bounds, in key order. No block is empty."""
        for inside in (keys.within(start, end) for keys in self.ranges):
            if not inside.is_empty:
                yield from filter(None, map(self.unexpired, self._renamed(inside)))

    def unexpired(self, block: list[Pair]) -> list[Pair]:
        """Remove and count the expired pairs of a block."""
        if not block or not (any(map(EXPIRY, block)) or may_have(block, MESSAGES)):
            return block
        live = [pair for pair in block if not (0 < pair[2] <= self._now_ms or pair[0].startswith(MESSAGES))]
        self.expired += len(block) - len(live)
        return live

    def _renamed(self, keys: KeyRange) -> Iterator[list[Pair]]:
        renaming = self._renaming
        stored = self._renaming.inverse.range(keys)
        blocks = state_blocks(self._chain, stored.start, stored.end)
        if renaming.old == renaming.new:
            return blocks
        return ([(renaming.checked_key(key), value, expire_ms) for key, value, expire_ms in block] for block in blocks)


async def plan_restore(
    db: nokv.AsyncClient,
    files: ExitStack,
    directory: Directory,
    *,
    at: Ts | None = None,
    selection: Selection = ALL,
    renaming: Renaming = UNCHANGED,
    setup: SetupOptions = DEFAULT_SETUP,
    overwrite: bool = False,
    replace: bool = False,
    reset_clock: bool = False,
    accept_loss: bool = False,
    warn: Warn = lambda _text: None,
) -> RestorePlan:
    """Check a restore, and count its changes.

    Args:
        files: gets the locks and temporary files. The plan is valid until `files` is closed.
        at: the moment to restore, by default the newest one in the backup.
        selection: the keys to restore. Other keys are neither written nor deleted, and may exist already.
        renaming: another prefix for the keys. All selected keys must have its old prefix.
        setup: whether to add the users, roles and settings that the cluster lacks.
        overwrite: replace existing keys, and continue an interrupted restore. Keys that are not in the backup stay.
        replace: like `overwrite`, but keys that are not in the backup are deleted.
        reset_clock: do not move the oracle above the timestamp of the backup.
        accept_loss: accept a backup of stopped nodes that may lack writes.
        warn: is called if the selection is implausible, or users or settings of the cluster differ from the backup.

    Raises:
        BackupRefusedError: the backup lacks the moment, the cluster contains keys, its oracle must not be moved,
            a table would be damaged, or the keys would lose their protection.
        BackupDamagedError: the backup is damaged.
        SelectionError: the selection is misspelt.
        nokv.NokvError: the cluster failed, the user lacks a permission, or a key or value is above a limit.
        OSError: the disk failed.
    """
    if replace and renaming.old != renaming.new and renaming.old.startswith(renaming.new):
        raise BackupRefusedError("the new prefix includes the old prefix, whose keys --replace would delete")
    source = await in_thread(open_source, files, directory, at, selection.keys)
    _check_loss(directory, source, accept_loss=accept_loss)
    origin, now = await history_of(db)
    is_own = bool(origin) and origin == source.origin and now > source.newest.ts
    if at is None and (is_own or source.follows_other_history):
        _check_default_moment(source)

    index = source.chain[-1][1]
    ranges = [renaming.range(keys) for keys in _selected(selection, index.ranges)]
    await _check_selection(db, directory, source, selection, ranges, warn)
    if renaming.old == renaming.new:
        selection.check_table_names()
        await check_whole_tables(db, _selected(selection, [EVERYTHING]) if accept_loss else ranges)
    elif replace and (name := unfinished_table_name(renaming.new)):
        raise BackupRefusedError(
            f"--replace would delete every table whose name begins with {name}: give --table and --to-table {name}"
        )
    if not (overwrite or replace):
        await _check_empty(db, ranges)

    access = await db.access.read()
    rights = own_rights(access)
    space = NeededSpace(access)
    is_full = selection.keys.is_everything and renaming == UNCHANGED
    is_in_place = index.cluster_id == await db.cluster.id() and origin <= index.ts < now
    planned = await plan_setup_of(db, source, setup, warn, is_full=is_full, is_in_place=is_in_place)
    timing = await timing_of(db, source, is_own=is_own, reset_clock=reset_clock)
    if timing.jump_ms and not rights.admin:
        raise _jump_denied(timing.jump_ms)

    live = LivePairs(source.chain, ranges, timing.source_ms, renaming)
    limits = planned.limits(db.limits)
    writes = await asyncio.to_thread(_check_pairs, space.counting(live.blocks()), rights.write, limits)
    expired = live.expired  # read now, because the comparison below counts expired pairs again

    changes = await _compare_with_cluster(db, live, writes, timing, rights.write, space, replace=replace)
    await _check_life_outside(db, ranges, timing.jump_ms)
    await space.check(db)

    expected = Restored(
        keys=writes.keys,
        value_bytes=writes.size_bytes,
        expired=expired,
        chain=tuple(index.ts for _directory, index in source.chain),
        kept=changes.kept,
        deleted=changes.deleted,
        jump_ms=timing.jump_ms,
        missing=tuple(_selected(selection, index.missing)),
        lead_ms=source.lead_ms,
    )
    return RestorePlan(
        source=source,
        ranges=ranges,
        is_own=is_own,
        reset_clock=reset_clock,
        expected=expected,
        overwritten=changes.overwritten,
        first_deleted=changes.first_deleted,
        renaming=renaming,
        setup=planned,
        heads=writes.heads,
        unchanged=changes.unchanged,
        stale=changes.stale,
        merged=changes.merged,
    )


async def timing_of(db: nokv.AsyncClient, source: Source, *, is_own: bool, reset_clock: bool) -> Timing:
    """Compare the clocks of the backup and the cluster. Raises NokvError and BackupDamagedError."""
    now = await cluster_time(db)
    target_ms = physical_ms(now.ts)
    source_ms = target_ms if is_own else source_time_ms(source.newest, now.wall_ms)
    jump_ms = source_ms - target_ms + 1 if now.ts <= source.newest.ts and not reset_clock else 0
    return Timing(source_ms, 0 if jump_ms else target_ms - source_ms, jump_ms)


def is_unchanged(pair: Pair, shift_ms: int, value: bytes | None, expire_ms: int) -> bool:
    """Whether a restore of `pair` would give its key this value and expiry."""
    return value == pair[1] and expire_ms == (pair[2] and pair[2] + shift_ms)


async def cluster_keys(
    db: nokv.AsyncClient, live: LivePairs, *, keys_only: bool = True
) -> AsyncIterator[tuple[nokv.KV, Pair | None]]:
    """The keys of the cluster in the ranges of `live`, each with its pair in the backup, or None if the backup lacks
    the key."""
    pairs = (pair for block in live.blocks() for pair in block)
    known = no_pair = (b"", b"", 0)  # lower than every key
    for keys in live.ranges:
        async for found in _keys_in(db, keys, keys_only=keys_only):
            if known[0] < found.key:
                known = next((pair for pair in pairs if pair[0] >= found.key), no_pair)
            yield found, known if known[0] == found.key else None


def _keys_in(db: nokv.AsyncClient, keys: KeyRange, *, keys_only: bool = True) -> AsyncIterator[nokv.KV]:
    return aiter(db.scan(keys.start, keys.end or None, keys_only=keys_only, page=PAGE))


# ---- the moment -----------------------------------------------------------------------------------------------------


def _check_default_moment(source: Source) -> None:
    """Refuse a restore without a chosen moment if the newest moment is not a safe default (see Source)."""
    if source.follows_other_history:
        raise BackupRefusedError(
            "the backup has several histories, because its cluster was rebuilt, recovered or rolled back, and the "
            f"newest may lack the data: choose a moment with --at; the backup covers {source.choices}"
        )
    if source.choices:
        raise BackupRefusedError(
            "the newest moment of the backup is from this cluster, and may have the mistake or loss that you want "
            f"to undo: choose a moment with --at; the backup covers {source.choices}"
        )


def _check_loss(directory: Directory, source: Source, *, accept_loss: bool) -> None:
    if source.chain[-1][1].format == SALVAGE_FORMAT and not accept_loss:
        raise BackupRefusedError(
            f"{directory.path} may lack acknowledged writes, which {LOSSES_NAME} lists: prefer a complete backup, or "
            "give --accept-loss"
        )


# ---- the selection --------------------------------------------------------------------------------------------------


def _selected(selection: Selection, ranges: Iterable[KeyRange]) -> list[KeyRange]:
    return [inside for keys in ranges for inside in ranges_in(selection.keys, keys.start, keys.end)]


async def _check_selection(
    db: nokv.AsyncClient,
    directory: Directory,
    source: Source,
    selection: Selection,
    ranges: Sequence[KeyRange],
    warn: Warn,
) -> None:
    async def in_backup(keys: KeyRange) -> bytes | None:
        return await in_thread(_first_in_backup, directory, source, selection.keys, keys)

    await selection.check("the backup", in_backup, warn, target=partial(_first_in_cluster, db, ranges))


async def _check_empty(db: nokv.AsyncClient, ranges: Sequence[KeyRange]) -> None:
    if await _first_in_cluster(db, ranges, EVERYTHING) is not None:
        raise BackupRefusedError(
            f"the cluster holds keys {'with this prefix ' if outside(ranges) else ''}already: restore into an empty "
            "cluster, or give --overwrite (keeps keys that the backup lacks) or --replace (deletes them)"
        )


async def _first_in_cluster(db: nokv.AsyncClient, ranges: Sequence[KeyRange], keys: KeyRange) -> bytes | None:
    for inside in (keys.within(wanted.start, wanted.end) for wanted in ranges):
        if not inside.is_empty and (found := await first_key_in(db, inside)) is not None:
            return found
    return None


def _first_in_backup(directory: Directory, source: Source, selected: KeySet, keys: KeyRange) -> bytes | None:
    """The lowest key of the backup in a range. `source` has only the selected keys, so the backup is opened again for a
    range outside the selection."""
    if selected.has_range(keys.start, keys.end):
        return next((key for key, _value, _expire_ms in state_in(source.chain, keys.start, keys.end)), None)
    with suppress(BackupDamagedError), ExitStack() as files:
        other = KeySet([keys.start])
        at = Ts(source.chain[-1][1].ts)
        return _first_in_backup(directory, open_source(files, directory, at, other), other, keys)
    return None


# ---- the present state of the cluster -------------------------------------------------------------------------------


async def _compare_with_cluster(
    db: nokv.AsyncClient,
    live: LivePairs,
    writes: _Writes,
    timing: Timing,
    writable: KeySet,
    space: NeededSpace,
    *,
    replace: bool,
) -> _Changes:
    """Find what happens to each key that the cluster has in the restored ranges, and check that the keys which the
    backup lacks may be kept or deleted. Unchanged pairs are subtracted from `space`."""
    changes = _Changes()
    lacking = 0
    table = None
    async for found, pair in cluster_keys(db, live, keys_only=False):
        if pair and not replace and is_definition(found.key):
            with suppress(nokv.TableError, nokv.UsageError):  # a damaged definition is simply overwritten
                table = TableMerge(found.key, found.value, pair[1])
        elif table:
            changes.stale += table.stale_keys(found.key, found.value, pair[1] if pair else None)
            changes.merged |= table.merged_history(found.key, found.value, pair[1]) if pair else {}
        if pair is not None:
            changes.overwritten += 1
            if is_unchanged(pair, timing.shift_ms, found.value, found.expire_ms):
                changes.unchanged += 1
                space.subtract(pair)
            continue
        lacking += 1
        if not replace:
            _check_not_mixed(found.key, writes.collections)
            _check_life(found, timing.jump_ms)
        elif not writable.has(found.key):
            raise _denied("delete", found.key)
        elif lacking <= KEYS_SHOWN_MAX:
            changes.first_deleted.append(found.key)
    changes.deleted = lacking if replace else len(changes.stale)
    changes.kept = lacking - changes.deleted
    changes.first_deleted += changes.stale[:KEYS_SHOWN_MAX]
    return changes


def _check_not_mixed(kept_key: bytes, collections: set[bytes]) -> None:
    """Refuse to keep a key that belongs to one of the restored Redis collections."""
    name = kept_key.partition(MARK)[0]
    if name in collections:
        raise BackupRefusedError(
            f"the Redis key {escaped(name):.80} has changed since the backup, and --overwrite would mix both "
            "states: give --replace, or delete this key first"
        )


async def _check_life_outside(db: nokv.AsyncClient, ranges: Sequence[KeyRange], jump_ms: int) -> None:
    """Apply `_check_life` to the keys outside the restored ranges, because a jump of the oracle affects all keys."""
    if jump_ms > JUMP_MS_MAX:
        for untouched in outside(ranges):
            async for found in _keys_in(db, untouched):
                _check_life(found, jump_ms)


# ---- permissions and limits -----------------------------------------------------------------------------------------


def _check_pairs(blocks: Iterator[list[Pair]], writable: KeySet, limits: Limits) -> _Writes:
    """Check the pairs against the user's permissions and the cluster's limits.

    A LimitError reports the largest size of all pairs, so the operator needs to raise the limit only once.
    """
    collections: set[bytes] = set()
    definitions: list[Pair] = []
    has_marks = False
    count = size_bytes = key_bytes_max = value_bytes_max = 0
    for block in blocks:
        key_sizes = list(map(len, map(KEY, block)))
        value_sizes = list(map(len, map(VALUE, block)))
        count += len(block)
        size_bytes += sum(key_sizes) + sum(value_sizes)
        key_bytes_max = max(key_bytes_max, *key_sizes)
        value_bytes_max = max(value_bytes_max, *value_sizes)
        definitions += definitions_in(block)

        is_marked = may_have_collections(block)
        has_marks |= is_marked
        if is_marked or key_bytes_max > KEY_BYTES_MAX or not writable.has_range(block[0][0], successor(block[-1][0])):
            for key, _value, _expire_ms in block:
                _check_key(key, writable)
                if key.endswith(MARK):
                    collections.add(key.removesuffix(MARK))

    if key_bytes_max > limits.key_bytes_max:
        raise nokv.LimitError("key_bytes_max", limits.key_bytes_max, key_bytes_max)
    if value_bytes_max > limits.value_bytes_max:
        raise nokv.LimitError("value_bytes_max", limits.value_bytes_max, value_bytes_max)
    return _Writes(keys=count, size_bytes=size_bytes, collections=collections, heads=None if has_marks else definitions)


def _check_key(key: bytes, writable: KeySet) -> None:
    """Refuse a key that the user may not write, or that no cluster can store."""
    if not writable.has(key):
        raise _denied("write", key)
    name = key.removesuffix(MARK)
    bytes_max = KEY_BYTES_MAX
    if name != key:
        is_stem = name[:-STEM_DIGEST_BYTES].endswith(STEM)
        bytes_max = NAME_BYTES_MAX + is_stem
        if is_stem and len(name) != bytes_max:
            text = f"the Redis key {escaped(name):.80} has a long name, whose stored form depends on its length"
            raise BackupRefusedError(f"{text}: restore under a prefix of the same length")
    if len(name) > bytes_max:
        text = f"the key {escaped(name):.80} would have {len(name)} bytes, and cannot exceed {bytes_max}"
        raise BackupRefusedError(f"{text}: restore under a shorter prefix")


def _denied(verb: str, key: bytes) -> nokv.PermissionDeniedError:
    return nokv.PermissionDeniedError(
        f"this user may not {verb} the key {escaped(key):.80}, so nothing was restored: select the user's keys with "
        "--prefix or --table, or restore as another user"
    )


def _jump_denied(jump_ms: int) -> nokv.PermissionDeniedError:
    return nokv.PermissionDeniedError(
        f"the backup's clock is {_rounded(jump_ms)} ahead of this cluster's clock, and advancing the clock needs "
        "the permission admin: restore as an administrator, or give --reset-clock (fencing tokens then decrease)"
    )


def _check_life(kept: nokv.KV, jump_ms: int) -> None:
    """Raises BackupRefusedError if the jump of the oracle would cut the life of a key short."""
    if kept.expire_ms and jump_ms > JUMP_MS_MAX:
        raise BackupRefusedError(
            f"the backup's clock is {_rounded(jump_ms)} ahead of this cluster's clock, and advancing the clock "
            f"would expire keys that the backup lacks, such as {kept.key!r:.80}: restore into an empty cluster, "
            "or give --replace (deletes such keys in the restored range) or --reset-clock (fencing tokens then "
            "decrease)"
        )


def _rounded(ms: int) -> str:
    return duration_text(ms // 1000 * 1000 or ms)
