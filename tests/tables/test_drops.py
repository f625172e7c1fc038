"""A drop over several regions, while other programs restore or create the table, or while reads time out."""

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial
from itertools import count

import pytest

import nokv
from nokv.tables._sync import drops
from nokv.tables._sync.batches import Steps
from nokv.tables.definition import Layout
from nokv.testing import MemoryClient
from tests.tables.support import EMAIL, User, assert_correct, ids, users_with

RECORDS = 8


class BeforeCommit(nokv.Hooks):
    """Runs a step just before a certain commit of its client."""

    def __init__(self, number: int, step: Callable[[], object]) -> None:
        self.left = number
        self._step = step

    def start(self, operation: str) -> None:
        if operation == "commit":
            self.left -= 1
            if not self.left:
                self._step()


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drops, "DROP_KEYS", 2)
    monkeypatch.setattr(drops, "SMALL_BATCHES", 1)
    monkeypatch.setattr(drops, "may_use_lanes", lambda _db: True)  # in spite of the hook that pauses the drop


def paused_drops(step: Callable[[MemoryClient, dict[bytes, bytes]], object]) -> Iterator[MemoryClient]:
    """Drop a new table once for each commit of a drop, except the first. `step` runs while the drop pauses there, and
    gets all pairs of the table."""
    for number in count(2):
        with MemoryClient() as db:
            users = users_with(db, email=EMAIL)
            for boundary in (b"_table/users/i/", b"_table/users/r/", users.partition_key(RECORDS // 2)):
                db.store.split(boundary)
            users.create()
            users.put_many(User(id_, f"u{id_}") for id_ in range(RECORDS))
            backup = dict(db.scan())

            pause = BeforeCommit(number, lambda db=db, backup=backup: step(db, backup))
            with MemoryClient(db.store, hooks=[pause]) as slow:
                users.on(slow).drop()
            if pause.left > 0:
                assert number > RECORDS
                return
            yield db


def restore(db: MemoryClient, backup: dict[bytes, bytes]) -> None:
    """Like a real restore, this skips the keys that are unchanged."""
    stored = dict(db.scan())
    db.put_many({key: value for key, value in backup.items() if stored.get(key) != value})


def test_a_paused_drop_spares_a_restored_table() -> None:
    for db in paused_drops(restore):
        users = users_with(db, email=EMAIL)
        assert ids(users.scan()) == list(range(RECORDS))
        assert_correct(users)


def test_a_paused_drop_spares_a_new_table() -> None:
    def create_again(db: MemoryClient, _backup: object) -> None:
        users = users_with(db, email=EMAIL)
        users.create()
        users.put_many(User(id_, f"u{id_}") for id_ in (0, 7))

    for db in paused_drops(create_again):
        users = users_with(db, email=EMAIL)
        assert ids(users.scan()) == [0, 7]
        assert_correct(users)


def test_a_paused_drop_begins_again_if_the_table_was_restored_and_dropped_again() -> None:
    def restore_and_begin_drop(db: MemoryClient, backup: dict[bytes, bytes]) -> None:
        dropping = db.get(b"_table/users/")
        restore(db, backup)
        db.put(b"_table/users/", dropping)

    for db in paused_drops(restore_and_begin_drop):
        assert list(db.scan()) == []


@pytest.mark.parametrize("error", [nokv.TimeoutError, nokv.UnavailableError])
@pytest.mark.parametrize("failures", [1, 1000])
def test_a_drop_fails_only_if_a_batch_that_runs_alone_times_out(
    monkeypatch: pytest.MonkeyPatch, error: type[nokv.NokvError], failures: int
) -> None:
    with MemoryClient() as db:
        users = users_with(db, email=EMAIL)
        middle = users.partition_key(RECORDS // 2)
        db.store.split(middle)
        users.create()
        users.put_many(User(id_, f"u{id_}") for id_ in range(RECORDS))
        walk = drops.Walk
        errors = [error("no answer")] * failures

        def failing_in_last_region(tx, place, keys, **options):
            if keys.start >= middle and errors:
                raise errors.pop()
            return walk(tx, place, keys, **options)

        monkeypatch.setattr(drops, "Walk", failing_in_last_region)
        with nullcontext() if failures == 1 else pytest.raises(error):
            users.drop()

        assert list(db.scan(b"_table/users/i/", middle)) == []
        assert (db.get(b"_table/users/") is None) == (failures == 1)


def test_a_drop_in_an_outage_begins_no_transaction_after_a_part_has_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Such a transaction would wait for a minute."""
    with MemoryClient() as db:
        users = users_with(db)
        db.store.split(users.partition_key(RECORDS // 2))
        users.create()
        users.put_many(User(id_, f"u{id_}") for id_ in range(RECORDS))
        calls = []

        def silent(name, *_args, **_kwargs):
            calls.append(name)
            raise nokv.TimeoutError("no answer")

        def begin_outage(_deleted):
            monkeypatch.setattr(db, "attempts", partial(silent, "attempts"))
            monkeypatch.setattr(db, "get", partial(silent, "get"))

        monkeypatch.setattr(drops, "DROPPED_REGIONS_MAX", 1)
        with pytest.raises(nokv.TimeoutError):
            drops.drop(Steps(db, is_resumable=True), Layout("users"), None, begin_outage)

        assert calls == ["attempts", "get"]
