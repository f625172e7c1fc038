"""Recipes keep their promises while the processes of a real cluster die."""

import math
import threading
from random import Random

import pytest

import nokv
from nokv.client.calls.call_context import CallContext
from nokv.recipes import CachedSpace, LeaseLostError, Lock, Queue
from nokv.testing.cluster import LocalCluster
from nokv.testing.harness import Harness

KEYS = 10_000
JOBS = 300
ROUNDS = 3


def write_until(ended: threading.Event, db: nokv.Client, seed: int) -> None:
    """Change random keys, alone and in transactions."""
    space, random = numbers_in(db), Random(seed)
    while not ended.is_set():
        keys = random.sample(range(KEYS), random.choice((1, 1, 10)))
        try:
            if random.random() < 0.2:
                space.delete_many(keys)
            else:
                space.put_many(dict.fromkeys(keys, random.randrange(1 << 30)))
        except nokv.NokvError:
            pass  # written or not: the copy must have the same


def work_until(ended: threading.Event, db: nokv.Client) -> None:
    """Do jobs. Each one counts itself in the transaction that removes it."""
    queue = Queue(db, b"queue:", nokv.Int(), ttl=5)

    def finish(tx: nokv.Txn, job: nokv.recipes.Job[int]) -> None:
        job.finish(tx)
        counts = tx.get(b"done:%d" % job.value, b"0")
        tx.put(b"done:%d" % job.value, b"%d" % (int(counts) + 1))

    while not ended.is_set():
        try:
            with queue.get(timeout=1) as job:
                db.run(finish, job)
        except nokv.NokvError, LeaseLostError:
            pass


def numbers_in(db: nokv.Client) -> nokv.Space[int, int]:
    return db.space(b"number:", key=nokv.Int(), value=nokv.Json(int))


@pytest.mark.processes
@pytest.mark.soak
@pytest.mark.timeout(420)
def test_a_copy_equals_the_store_and_each_job_is_done_once_after_many_faults() -> None:
    with LocalCluster(nodes=3, workers=1, regions=4) as cluster, nokv.Client(cluster.url, timeout=20) as db:
        harness, numbers, ended = Harness(cluster), numbers_in(db), threading.Event()
        numbers.loader((number, 0) for number in range(KEYS)).run()
        queue = Queue(db, b"queue:", nokv.Int())
        with db.begin() as tx:
            for number in range(JOBS):
                queue.put(number, tx=tx)
        threads = [threading.Thread(target=write_until, args=(ended, db, seed)) for seed in range(3)]
        threads += [threading.Thread(target=work_until, args=(ended, db)) for _ in range(3)]
        with CachedSpace(numbers) as cache:
            for thread in threads:
                thread.start()
            try:
                for number in range(ROUNDS):
                    harness.kill_worker(harness.leader_of(b"number:"))
                    harness.wait_whole()
                    with Lock(db, b"lock:round", ttl=30) as lock:
                        harness.kill_node(1 + number % 3)
                        assert lock.is_held
                    harness.heal()
                    harness.kill_manifest(1 + number % 3)
                    harness.wait_whole()
            finally:
                ended.set()
                for thread in threads:
                    thread.join()
            while queue.size():
                with queue.get() as job:
                    db.put(b"done:%d" % job.value, b"1")
            cache.refresh()
            assert cache == dict(numbers.items())
            assert cache.age < 10
        assert dict(db.scan(prefix=b"done:")) == {b"done:%d" % number: b"1" for number in range(JOBS)}


def test_a_call_ends_if_only_a_rounding_error_is_left_of_its_time() -> None:
    """A pause of this length does not advance a virtual clock, so the call would be repeated for ever."""
    call = CallContext("commit", 20.5, 25.5, Random(0))
    with pytest.raises(nokv.TimeoutError):
        call.pause(1.0, math.nextafter(25.5, 0))
