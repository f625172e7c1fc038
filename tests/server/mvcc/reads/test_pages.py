"""Walks over a range return the same as a model, wherever their pages end. The histories have all kinds of records, in
runs of adjacent keys that are long enough for the range index."""

from collections.abc import Iterator
from random import Random
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from nokv.mvcc.limits import ApplyLimits, Limits
from nokv.mvcc.scan import scan
from nokv.mvcc.scan_index.range_index import IndexLimits, RangeIndex
from nokv.mvcc.watch.changes import changes
from nokv.proto.errors import KeyIsLocked
from nokv.proto.kv import ChangesReply, ChangesRequest, DeleteRangeReply, GcReply, ScanReply
from nokv.proto.region import FIRST_EPOCH
from tests.server.mvcc.backends import ask
from tests.server.mvcc.backends.ask import LONG, Store, ms

pytestmark = pytest.mark.parametrize("seed", range(25))

KEYS = [b"key-%02d" % number + b"\0" * (number % 3) for number in range(60)]
STEP = 10


class Version(NamedTuple):
    """A put, or a delete if `value` is None. Times are milliseconds."""

    at: int
    value: bytes | None
    expires: int


class World:
    """A store with a random history, and the model of that history."""

    def __init__(self, seed: int) -> None:
        rng = self.rng = Random(seed)
        self.store = Store(
            ApplyLimits(delete_range_visited_max=self.size(), gc_visited_max=self.size(), gc_records_max=self.size())
        )
        fine = IndexLimits(range_keys_max=3, run_keys_min=2, explore_every=2, pending_max=3, explore_keys_max=5)
        self.index = RangeIndex(self.store.engine, rng.choice((fine, IndexLimits())))
        self.versions: dict[bytes, list[Version]] = {key: [] for key in KEYS}
        self.now = 0
        self._transact("put", KEYS)
        for _ in range(rng.choice((2, 6, 25))):
            first = rng.randrange(-10, len(KEYS))
            run = KEYS[max(first, 0) : max(first, 0) + rng.choice((1, 3, 20, 50))]
            self._transact(rng.choice(("put", "long", "expiring", "delete", "lock", "lock", "rollback")), run)
        self.now += STEP

    def _transact(self, kind: str, keys: list[bytes]) -> None:
        start = self.now = self.now + STEP
        value = None if kind == "delete" else b"%d" % start + LONG * (kind == "long")
        ttl_ms = self.rng.choice((1, 25, 10_000)) if kind == "expiring" else 0
        if kind == "lock":
            mutations = [ask.lock(key) for key in keys]
        else:
            mutations = [replace(ask.put(key, value), ttl_ms=ttl_ms) if value else ask.delete(key) for key in keys]
        assert not getattr(self.store.ask(ask.prewrite(start, *mutations)), "errors", True)
        self.store.ask(ask.rollback(start, *keys) if kind == "rollback" else ask.commit_keys(start, start + 1, *keys))
        if kind not in ("lock", "rollback"):
            for key in keys:
                self.versions[key].append(Version(start + 1, value, ttl_ms and start + 1 + ttl_ms))

    def leave_harmless_locks(self) -> None:
        """Add pending locks that block no read up to `now`, also on keys that were never written."""
        for key in self.rng.sample([*KEYS, *(key + b"+" for key in KEYS)], self.rng.choice((0, 5, 60))):
            self.store.ask(self.rng.choice((ask.prewrite(self.now - 1, ask.lock(key)), self.later_put(key))))

    def later_put(self, key: bytes) -> ask.PrewriteRequest:
        return ask.prewrite(self.now + STEP, ask.put(key))

    def size(self) -> int:
        """A limit, which is often too high to matter, so that the other limits end the pages."""
        return self.rng.choice((self.rng.randint(1, 3), self.rng.randint(4, 40), 10_000, 10_000))

    def bounds(self) -> tuple[bytes, bytes]:
        low, high = sorted(self.rng.sample(KEYS, 2))
        return self.rng.choice((b"", b"", low)), self.rng.choice((b"", b"", high))

    def visible(self, key: bytes, at: int) -> Version | None:
        newest = max((version for version in self.versions[key] if version.at <= at), default=None)
        return newest if newest and newest.value and not 0 < newest.expires <= at else None

    def expected(self, at: int, start: bytes = b"", end: bytes = b"") -> list[tuple[bytes, bytes | None, int]]:
        """Keys, values and expiry times according to the model."""
        found = ((key, self.visible(key, at)) for key in within(start, end))
        return [(key, version.value, version.expires) for key, version in found if version]

    def scanned(self, at: int, start: bytes = b"", end: bytes = b"", **options: bool) -> Iterator[object]:
        """Keys, values and expiry times from pages with random limits, and the key of a lock that ends the scan."""
        limit, limits = self.size(), {"bytes_max": 10 * self.size(), "visited_max": self.size()}
        for _ in range(3 * len(KEYS)):
            page = scan(self.store.engine, start, end, ms(at), limit, index=self.index, **limits, **options)
            if isinstance(page, KeyIsLocked):
                yield page.key
                return
            assert isinstance(page, ScanReply) and len(page.pairs) <= limit
            yield from ((*pair, dict(page.expiries).get(index, 0)) for index, pair in enumerate(page.pairs))
            if not page.more:
                return
            start, end = (start, page.resume) if options.get("reverse") else (page.resume, end)
        raise AssertionError("the pages make no progress")


def within(start: bytes, end: bytes) -> list[bytes]:
    return [key for key in KEYS if start <= key and (not end or key < end)]


def test_the_pages_of_a_scan_have_each_visible_pair_once(seed: int) -> None:
    world = World(seed)
    world.leave_harmless_locks()
    for _ in range(20):
        at, (start, end) = world.rng.choice((world.now, world.rng.randint(1, world.now))), world.bounds()
        reverse, keys_only, expiring_only = (world.rng.random() < share for share in (0.5, 0.2, 0.2))
        wanted = [
            (key, None if keys_only else value, expires)
            for key, value, expires in world.expected(at, start, end)
            if expires or not expiring_only
        ]
        found = world.scanned(at, start, end, reverse=reverse, keys_only=keys_only, expiring_only=expiring_only)
        assert list(found) == (wanted[::-1] if reverse else wanted)


def test_no_page_of_a_scan_passes_a_lock_that_blocks_it(seed: int) -> None:
    world = World(seed)
    locked = world.rng.choice(KEYS) + world.rng.choice((b"", b"+"))
    world.store.ask(ask.prewrite(world.now - 1, ask.put(locked)))
    world.leave_harmless_locks()
    for reverse in (False, True) * 3:
        *pairs, last = world.scanned(world.now, reverse=reverse)
        before = world.expected(world.now, locked + b"\0")[::-1] if reverse else world.expected(world.now, b"", locked)
        assert (pairs, last) == (before[: len(pairs)], locked)


def test_the_pages_of_changes_have_each_change_once(seed: int) -> None:
    world = World(seed)
    world.leave_harmless_locks()
    for _ in range(5):
        after, (start, end) = world.rng.randrange(1, world.now), world.bounds()
        until = world.rng.randint(after + 1, world.now)
        wanted = [
            (key, ms(version.at), version.value)
            for key in within(start, end)
            for version in reversed(world.versions[key])
            if after < version.at <= until and (version.value or had_value(world, key, version.at))
        ]
        limits = Limits(scan_bytes_max=10 * world.size(), scan_visited_max=world.size())
        request, found = ChangesRequest(FIRST_EPOCH, start, end, ms(after), ms(until), world.size()), []
        for _ in range(30 * len(KEYS)):
            page = changes(world.store.engine, request, request.start, end, limits=limits)
            assert isinstance(page, ChangesReply)
            found += [(change.key, change.commit_ts, change.value) for change in page.changes]
            if not page.more:
                break
            request = replace(request, start=page.resume, start_ts=page.resume_ts)
        assert (found, page.more) == (wanted, False)


def had_value(world: World, key: bytes, at: int) -> bool:
    """Whether the commit at `at` has replaced a value that had not expired."""
    replaced = world.visible(key, at - 1)
    return replaced is not None and not 0 < replaced.expires <= at


def test_the_pages_of_a_range_deletion_count_each_key_once(seed: int) -> None:
    world = World(seed)
    (start, end), limit, deleted = world.bounds(), world.size(), 0
    doomed = world.expected(world.now, start, end)
    for _ in range(len(KEYS) + 1):
        page = world.store.expect(DeleteRangeReply, ask.delete_range(world.now, start, end, limit))
        deleted, start = deleted + page.deleted, page.resume
        if not page.more:
            break
    assert (deleted, page.more) == (len(doomed), False)
    assert list(world.scanned(world.now + 1)) == [pair for pair in world.expected(world.now + 1) if pair not in doomed]


def test_no_step_of_a_collection_changes_a_scan(seed: int) -> None:
    world = World(seed)
    safe_point, start, limit = world.rng.randint(1, world.now), b"", world.size()
    for _ in range(100 * len(KEYS)):
        start = world.store.expect(GcReply, ask.collect(safe_point, start, limit)).resume
        if not start or world.rng.random() < 0.05:
            at = world.rng.randint(safe_point, world.now)
            assert list(world.scanned(at)) == world.expected(at)
        if not start:
            break
    assert not start
