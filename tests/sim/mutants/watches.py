"""Planted bugs of watches: changes that are missing, repeated, or returned too early."""

from collections.abc import Iterable, Mapping, Sequence
from unittest.mock import patch

from msgspec.structs import replace

from nokv.client._async.twins.watch_reader import RangeReader
from nokv.client.key_range import KeyRange
from nokv.client.routing.fences import Fences
from nokv.client.watching.expiries import Expiries
from nokv.client.watching.window import Window
from nokv.mvcc.limits import Limits
from nokv.mvcc.records import WriteKind, decode_lock
from nokv.mvcc.scan import Locks
from nokv.mvcc.watch import changes
from nokv.mvcc.watch.recent_changes import RecentChanges
from nokv.mvcc.watch.search import Search
from nokv.proto.errors import KeyIsLocked
from nokv.proto.ids import RegionId, Ts, ts_of
from nokv.proto.kv import ChangesReply, ChangesRequest, KeyChange
from nokv.storage.engine import Bucket, ColumnFamily, Reader
from nokv.storage.keys import decode_key, encode_bounds
from nokv.storage.sizes.buckets import Buckets
from nokv.storage.sizes.recent_keys import RecentKeys
from tests.sim.mutants.kinds import Patches, mutant

SUMMARY = r"(?s).*Broken: summary:"


class _IgnoredLocks(Locks):
    """Locks that refuse no read."""

    __slots__ = ()

    def step(self) -> None:
        self.encoded, self.raw = next(self._records, (b"", b""))


@mutant(workload="watch", seconds=4)
def watch_above_an_open_lock() -> Patches:
    """A region reports its changes up to a timestamp at which a locked key may still be committed."""
    return [patch.object(changes, "Locks", _IgnoredLocks)]


@mutant(workload="watch", seconds=4)
def change_before_its_commit() -> Patches:
    """A region reports a change when its key is locked."""
    read = changes.changes

    def too_early(
        reader: Reader,
        request: ChangesRequest,
        start: bytes,
        end: bytes,
        *,
        limits: Limits,
        recent: RecentChanges | None = None,
        search: Search | None = None,
    ) -> ChangesReply | KeyIsLocked:
        reply = read(reader, request, start, end, limits=limits, recent=recent, search=search)
        if isinstance(reply, KeyIsLocked):
            return reply
        found = list(reply.changes)
        for key, raw in reader.scan(ColumnFamily.LOCK, *encode_bounds(start, end)):
            lock = decode_lock(raw)
            if lock.kind is WriteKind.PUT and request.after_ts < lock.start_ts <= request.ts:
                found.append(KeyChange(decode_key(key), Ts(lock.start_ts + 1), lock.value))
        return replace(reply, changes=tuple(found))

    return [patch("nokv.mvcc.evaluate.changes", too_early), patch.object(changes, "Locks", _IgnoredLocks)]


@mutant(workload="watch", seconds=4)
def watch_with_a_gap_after_a_split() -> Patches:
    """A client considers the reply of a region complete, although the region has lost a part of its keys."""
    read = RangeReader._read

    async def first_region_only(
        self: RangeReader, part: KeyRange, window: Window, recorders: Mapping[RegionId, int]
    ) -> None:
        lookup, boundaries = self._cache.lookup, list[bytes]()

        def noting(key: bytes) -> object:
            route = lookup(key)
            if route is not None:
                boundaries.append(route.region.end)
            return route

        before = window.add

        def add(found: Iterable[KeyChange]) -> None:
            before(change for change in found if not boundaries[0] or change.key < boundaries[0])

        with patch.object(self._cache, "lookup", noting), patch.object(window, "add", add):
            await read(self, part, window, recorders)

    return [patch.object(RangeReader, "_read", first_region_only)]


@mutant(workload="watch", seconds=4)
def watch_repeats_after_resuming() -> Patches:
    """A watch begins half a second before the timestamp at which it should continue."""

    def earlier(since: Ts, *, origin: Ts, now: Ts) -> Ts:
        return Ts(max(origin, since - ts_of(500)))

    return [patch("nokv.client._async.twins.watch.watch_position", earlier)]


@mutant(workload="watch", seconds=4)
def expiry_forgotten_by_a_new_watch() -> Patches:
    """A new watch does not look for the values that will expire. It knows only those that it sees itself."""
    begin = Expiries.__init__

    def patched(self: Expiries, _values: Iterable[tuple[bytes, int]], ts: Ts) -> None:
        begin(self, (), ts)

    return [patch.object(Expiries, "__init__", patched)]


@mutant(workload="watch", seconds=4)
def recent_changes_used_too_early() -> Patches:
    """A leader uses its record of recent changes for changes from before the record began."""
    return [patch.object(RecentChanges, "since", property(lambda self: self._forgotten_ts))]


@mutant(workload="watch", seconds=4)
def watch_begins_without_a_fence() -> Patches:
    """A watch begins at a timestamp below which a write in flight can still commit."""

    async def no_fence(_self: RangeReader, _ts: Ts) -> None:
        pass

    return [patch.object(RangeReader, "fence", no_fence)]


@mutant(workload="watch", seconds=4)
def get_after_now_without_a_fence() -> Patches:
    """A write in flight can commit after a get, and below the timestamp that `now` has returned before the get."""
    return [patch.object(Fences, "give_out", lambda _self, ts, _origin: ts)]


@mutant(workload="watch", anomaly=SUMMARY)
def summary_without_a_snapshot() -> Patches:
    """The commits that a snapshot or a move writes in runs are counted, but do not enter the summaries."""
    added_run = Buckets.added_run

    def only_counted(
        self: Buckets, keys: Sequence[bytes], sizes: Sequence[int], are_first: Sequence[bool], _commits: Sequence[bytes]
    ) -> None:
        added_run(self, keys, sizes, are_first, [b""] * len(keys))

    return [patch.object(Buckets, "added_run", only_counted)]


@mutant(workload="watch", seconds=4, anomaly=SUMMARY)
def summary_lost_in_a_cut() -> Patches:
    """The parts of a bucket inherit its bound of the timestamps, but not that of the expiries."""
    replace_bucket = Buckets.replace

    def without_expiries(self: Buckets, at: int, *parts: Bucket) -> None:
        replace_bucket(self, at, *parts)
        parts[-1].expire_ms = 0

    return [patch.object(Buckets, "replace", without_expiries)]


@mutant(workload="watch", anomaly=SUMMARY)
def summary_list_taken_as_complete() -> Patches:
    """A search trusts the list of a bucket for positions before the list began, as after a restart."""
    above = RecentKeys.above

    def always(self: RecentKeys, bucket: Bucket, after_ts: Ts) -> list[bytes] | None:
        return above(self, bucket, after_ts) or above(self, bucket, Ts(bucket.newest_ts - 1))

    return [patch.object(RecentKeys, "above", always)]
