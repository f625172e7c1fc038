"""Random calls of MemoryClient give the same results as a simple model, while regions are split."""

from collections.abc import Callable
from typing import NamedTuple

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

import nokv
from nokv.testing import ManualClock, MemoryClient

KEYS = [b"\0", b"a", b"a\0", b"b", b"c", b"cc", b"m", b"z", b"\xff"]
keys = st.sampled_from(KEYS)
COMBINE: dict[str, Callable[[int, int], int]] = {"add": lambda a, b: a + b, "min": min, "max": max}
bounds = st.sampled_from([b"", *KEYS, b"q", b"\xff\xff"])
values = st.binary(max_size=3) | st.sampled_from([b"1", b"-7", b"v" * 300])
lives = st.none() | st.integers(1, 30)


class Held(NamedTuple):
    """A value and the millisecond at which it expires, or None."""

    value: bytes
    end: int | None


class Programs(RuleBasedStateMachine):
    """Time is counted in milliseconds from the beginning."""

    @initialize(splits=st.lists(st.sampled_from([b"a\0", b"b", b"cc", b"n"]), unique=True).map(sorted))
    def begin(self, splits: list[bytes]) -> None:
        self.clock = ManualClock()
        self.db = MemoryClient(splits=splits, clock=self.clock)
        self.now = 0
        self.model: dict[bytes, Held] = {}
        self.snapshots: list[tuple[int, int, dict[bytes, Held]]] = []
        self.tx: nokv.Txn | None = None

    def teardown(self) -> None:
        if hasattr(self, "db"):
            self.db.close()

    # ---- the model -----------------------------------------------------------------------------------------

    def seen(self, state: dict[bytes, Held] | None = None, at: int | None = None) -> dict[bytes, bytes]:
        """The pairs that exist now, or that existed in an earlier state at its time."""
        at = self.now if at is None else at
        held = self.model if state is None else state
        return {key: one.value for key, one in sorted(held.items()) if one.end is None or at < one.end}

    def write(self, key: bytes, value: bytes | None, end: int | None = None) -> None:
        if value is None:
            self.model.pop(key, None)
        else:
            self.model[key] = Held(value, end)

    def end_of(self, life: int | None) -> int | None:
        return None if life is None else self.now + life

    def end_of_key(self, key: bytes) -> int | None:
        return self.model[key].end if key in self.seen() else None

    def add_to_model(self, key: bytes, n: int, life: int | None) -> int:
        current = self.seen().get(key)
        total = int(current or 0) + n
        self.write(key, b"%d" % total, self.end_of(life) if current is None else self.end_of_key(key))
        return total

    # ---- calls ------------------------------------------------------------------------------------------------------

    @rule(key=keys, value=values, life=lives)
    def put(self, key: bytes, value: bytes, life: int | None) -> None:
        self.db.put(key, value, ttl=None if life is None else life / 1000)
        self.write(key, value, self.end_of(life))

    @rule(key=keys)
    def delete(self, key: bytes) -> None:
        self.db.delete(key)
        self.write(key, None)

    @rule(given=st.dictionaries(keys, values, max_size=4), life=lives)
    def put_many(self, given: dict[bytes, bytes], life: int | None) -> None:
        self.db.put_many(given, ttl=None if life is None else life / 1000)
        for key, value in given.items():
            self.write(key, value, self.end_of(life))

    @rule(given=st.lists(keys, max_size=4))
    def delete_many(self, given: list[bytes]) -> None:
        self.db.delete_many(given)
        for key in given:
            self.write(key, None)

    @rule(key=keys, expect=st.none() | values, new=st.none() | values, life=lives, fitting=st.booleans())
    def cas(self, key: bytes, expect: bytes | None, new: bytes | None, life: int | None, fitting: bool) -> None:
        current = self.seen().get(key)
        expect = current if fitting else expect
        done = self.db.cas(key, expect, new, ttl=None if life is None else life / 1000)
        assert done == (expect == current, new if expect == current else current)
        if done.swapped:
            self.write(key, new, self.end_of(life))

    @rule(key=keys, n=st.integers(-9, 9), how=st.sampled_from(["add", "min", "max"]))
    def number(self, key: bytes, n: int, how: str) -> None:
        current = self.seen().get(key)
        combine = COMBINE[how]
        if current is not None and not _is_number(current):
            with pytest.raises(nokv.WrongTypeError):
                getattr(self.db, how)(key, n)
            return
        wanted = n if current is None else combine(int(current), n)
        assert getattr(self.db, how)(key, n) == wanted
        self.write(key, b"%d" % wanted, self.end_of_key(key))

    @rule(key=keys, n=st.integers(-9, 9), life=lives)
    def count(self, key: bytes, n: int, life: int | None) -> None:
        if _is_number(self.seen().get(key, b"0")):
            assert self.db.add(key, n, ttl=None if life is None else life / 1000) == self.add_to_model(key, n, life)

    @rule(steps=st.lists(st.tuples(keys, st.sampled_from(["add", "read", "delete"]), lives), min_size=1, max_size=5))
    def count_in_transaction(self, steps: list[tuple[bytes, str, int | None]]) -> None:
        """Each step has the same effect as outside a transaction."""
        with self.db.begin() as tx:
            for key, how, life in steps:
                if how == "delete" or not _is_number(self.seen().get(key, b"0")):
                    tx.delete(key)
                    self.write(key, None)
                tx.add(key, ttl=None if life is None else life / 1000)
                total = self.add_to_model(key, 1, life)
                if how == "read":
                    assert tx.get(key) == b"%d" % total
        for key, _how, _life in steps:
            self.ttl(key)

    @rule(key=keys, suffix=values)
    def append(self, key: bytes, suffix: bytes) -> None:
        wanted = self.seen().get(key, b"") + suffix
        assert self.db.append(key, suffix) == len(wanted)
        self.write(key, wanted, self.end_of_key(key))

    @rule(key=keys, life=lives)
    def touch(self, key: bytes, life: int | None) -> None:
        current = self.seen().get(key)
        assert self.db.touch(key, None if life is None else life / 1000) == (current is not None)
        if current is not None:
            self.write(key, current, self.end_of(life))

    @rule(start=bounds, end=bounds)
    def delete_range(self, start: bytes, end: bytes) -> None:
        if end and start >= end:
            with pytest.raises(nokv.UsageError):
                self.db.delete_range(start, end)
            return
        gone = [key for key in self.seen() if start <= key and (not end or key < end)]
        assert self.db.delete_range(start, end or None) == len(gone)
        for key in gone:
            self.write(key, None)

    @rule(start=bounds, end=bounds, reverse=st.booleans(), limit=st.none() | st.integers(1, 4), page=st.integers(1, 3))
    def scan(self, start: bytes, end: bytes, reverse: bool, limit: int | None, page: int) -> None:
        wanted = [pair for pair in self.seen().items() if start <= pair[0] and (not end or pair[0] < end)]
        found = self.db.scan(start, end or None, reverse=reverse, limit=limit, page=page)
        assert list(found) == wanted[:: -1 if reverse else 1][:limit]

    @rule(asked=st.lists(keys, max_size=5))
    def get_many(self, asked: list[bytes]) -> None:
        seen = self.seen()
        assert list(self.db.get_many(asked).items()) == [(k, seen[k]) for k in dict.fromkeys(asked) if k in seen]

    @rule(key=keys)
    def ttl(self, key: bytes) -> None:
        end = self.end_of_key(key)
        assert self.db.ttl(key) == (0.0 if key not in self.seen() else None if end is None else (end - self.now) / 1000)

    # ---- what happens around them -----------------------------------------------------------------------------------

    @rule(passed=st.integers(1, 20))
    def time_passes(self, passed: int) -> None:
        self.now += passed
        self.clock.advance(passed / 1000)

    @rule(key=keys)
    def split(self, key: bytes) -> None:
        if all(region.start != key for region in self.db.store.regions):
            self.db.store.split(key)

    @rule()
    def remember(self) -> None:
        self.snapshots.append((self.db.now(), self.now, dict(self.model)))

    @precondition(lambda self: self.snapshots)
    @rule(data=st.data())
    def look_back(self, data: st.DataObject) -> None:
        ts, at, state = data.draw(st.sampled_from(self.snapshots))
        with self.db.snapshot(ts) as snapshot:
            assert dict(snapshot.scan(page=2)) == self.seen(state, at)
            assert snapshot.get_many(KEYS) == self.seen(state, at)

    @rule(
        writes=st.lists(st.tuples(keys, st.none() | values), min_size=1, max_size=5),
        disturbed=st.none() | keys,
        given_up=st.booleans(),
        isolation=st.sampled_from([None, "snapshot"]),
    )
    def transaction(
        self, writes: list[tuple[bytes, bytes | None]], disturbed: bytes | None, given_up: bool, isolation
    ) -> None:
        """A transaction sees its own writes, fails exactly if there is a conflict, and is atomic."""
        view = self.seen()
        tx = self.db.begin(isolation=isolation)
        conflict = False
        try:
            with tx:
                for key, value in writes:
                    assert tx.get(key) == view.get(key)
                    if value is None:
                        tx.delete(key)
                        view.pop(key, None)
                    else:
                        tx.put(key, value, ttl=None)
                        view[key] = value
                assert dict(tx.scan(page=2)) == view
                assert list(tx.scan(reverse=True)) == sorted(view.items(), reverse=True)
                if disturbed is not None:
                    self.db.put(disturbed, b"other")
                    self.write(disturbed, b"other")
                if given_up:
                    raise KeyboardInterrupt
        except nokv.ConflictError:
            conflict = True
        except KeyboardInterrupt:
            return
        assert conflict == (disturbed in dict(writes) if isolation else bool(writes) and disturbed is not None)
        if not conflict:
            for key, value in writes:
                self.write(key, value)

    @invariant()
    def single_keys_agree(self) -> None:
        if hasattr(self, "db"):
            seen = self.seen()
            for key in KEYS:
                assert self.db.get(key) == seen.get(key), key


def _is_number(text: bytes) -> bool:
    try:
        return b"%d" % int(text) == text
    except ValueError:
        return False


Programs.TestCase.settings = settings(
    max_examples=40, stateful_step_count=40, deadline=None, suppress_health_check=list(HealthCheck)
)
test_random_programs = Programs.TestCase
