"""The loads on a table, a queue and Celery. Each repeats a step that checks its answers and keeps the data size."""

import time
from abc import ABC, abstractmethod
from random import Random
from threading import Event
from typing import ClassVar, Final

from msgspec import Struct
from msgspec.structs import replace

import nokv
from nokv.recipes import Queue
from ops.cluster_tests.steady import tasks

TIMEOUT_S: Final = 60.0
RECORDS: Final = 2000
CITIES: Final = 50
PAGE_RECORDS: Final = 10
WAITING_JOBS: Final = 100


class WrongResultError(Exception):
    """An answer differs from the expected one."""


def expect(what: str, found: object, expected: object) -> None:
    """Raise WrongResultError if the values differ."""
    if found != expected:
        raise WrongResultError(f"{what}: found {found!r:.500}, expected {expected!r:.500}")


class Load(ABC):
    """A step that one thread repeats at a fixed rate. Other threads may read `steps`."""

    name: ClassVar[str]
    steps_per_s: ClassVar[float]
    calls_per_step: ClassVar[int]
    steps: int = 0

    def run(self, stop: Event) -> None:
        """Repeat the step until `stop` is set, and check the data. After a delay, the load catches up."""
        began = time.monotonic()
        while not stop.wait(began + self.steps / self.steps_per_s - time.monotonic()):
            self.step(self.steps)
            self.steps += 1
        self.check()

    @abstractmethod
    def step(self, number: int) -> None:
        """Make the calls of one step. Raises WrongResultError."""

    @abstractmethod
    def check(self) -> None:
        """Check the data after the last step. Raises WrongResultError."""


class User(Struct, frozen=True):
    """A record of the table."""

    id: int
    email: str
    city: int
    note: str = "n" * 100


class TableLoad(Load):
    """Inserts a record, deletes the oldest record, updates a random record, and looks up by both indexes."""

    name, steps_per_s, calls_per_step = "table", 5, 5

    def __init__(self, db: nokv.Client) -> None:
        self._rng = Random(0)
        self._model = {key: self._new_user(key) for key in range(RECORDS)}
        indexes: dict[str, nokv.Index[User]] = {"email": nokv.Index("email", unique=True), "city": nokv.Index("city")}
        self._table = nokv.Table[int, User](db, "users", nokv.Json(User), key="id", indexes=indexes)
        self._table.create()
        self._table.put_many(self._model.values())

    def _new_user(self, key: int) -> User:
        return User(key, f"{self._rng.getrandbits(64):016x}@example.com", self._rng.randrange(CITIES))

    def step(self, number: int) -> None:
        table, model = self._table, self._model
        new = model[number + RECORDS] = self._new_user(number + RECORDS)
        table.insert(new)
        expect("delete", table.delete(model.pop(number).id), True)
        key, city = self._rng.randint(number + 1, new.id), self._rng.randrange(CITIES)
        moved = model[key] = replace(model[key], city=city)
        expect("update", table.update(key, lambda user: replace(user, city=city)), moved)
        expect("find", table.find("email", moved.email).first(), moved)
        in_city = [user for user in model.values() if user.city == city]
        expect("page", table.find("city", city).page(PAGE_RECORDS).records, in_city[:PAGE_RECORDS])

    def check(self) -> None:
        expect("different records", set(self._table.scan()) ^ set(self._model.values()), set())
        for index in ("email", "city"):
            expect(f"entries of the index {index}", self._table.find(index).count(), RECORDS)
            expect(f"different records by {index}", set(self._table.find(index)) ^ set(self._model.values()), set())


class QueueLoad(Load):
    """Adds a job, takes the oldest job and finishes it."""

    name, steps_per_s, calls_per_step = "queue", 5, 3

    def __init__(self, db: nokv.Client) -> None:
        self._queue = Queue(db, b"jobs:", nokv.Json(int))
        self._queue.put_many(range(WAITING_JOBS))

    def step(self, number: int) -> None:
        self._queue.put(number + WAITING_JOBS)
        with self._queue.get(TIMEOUT_S) as job:
            expect("next job", job.value, number)

    def check(self) -> None:
        expect("waiting and dead jobs", (self._queue.size(), self._queue.dead()), (WAITING_JOBS, []))


class CeleryLoad(Load):
    """Submits a task and waits for its result."""

    name, steps_per_s, calls_per_step = "celery", 3, 1

    def __init__(self, url: str) -> None:
        tasks.app.conf.update(broker_url=url, result_backend=url)
        self.step(0)  # waits until the worker has started

    def step(self, number: int) -> None:
        expect("result", tasks.square.delay(number).get(timeout=TIMEOUT_S), number * number)

    def check(self) -> None:
        expect("waiting tasks", tasks.app.backend.client.llen("celery"), 0)
