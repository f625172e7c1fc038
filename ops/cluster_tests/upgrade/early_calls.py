"""Tries the calls of this version's client in a cluster whose nodes serve below the serving format.

    early_calls.py URL

A call must work, or fail with the outcome "not_applied" and leave all keys as they were. The program prints a line for
each call, and exits with 1 after a wrong one.
"""

import sys
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Final

import nokv
from nokv.recipes import Lock, Queue

CALL_S: Final = 3.0
SPREAD: Final = (b"\x01early", b"\x81early", b"\xf1early")
"""Keys in three regions."""

type Call = tuple[str, Callable[[], object]]


def calls_of_keys(db: nokv.Client) -> Iterator[Call]:
    """Writes of single keys, and transactions."""

    def move(tx: nokv.Txn) -> None:
        tx.put(SPREAD[0], tx.get(SPREAD[1]) or b"1")
        tx.put(SPREAD[2], b"1")

    def add_with_ttl(tx: nokv.Txn) -> None:
        tx.add(b"early count", ttl=600)

    yield "put", lambda: db.put(b"early", b"1", ttl=600)
    yield "add", lambda: db.add(b"early sum")
    yield "add with a ttl", lambda: db.add(b"early count", ttl=600)
    yield "add with a ttl in a transaction", lambda: db.run(add_with_ttl)
    yield "put_many over regions", lambda: db.put_many(dict.fromkeys(SPREAD, b"2"))
    yield "transaction over regions", lambda: db.run(move)


def calls_of_layers(db: nokv.Client) -> Iterator[Call]:
    """Calls of tables, queues and locks."""
    indexes = {"city": nokv.Index[dict[str, str]]("city", unique=True)}
    table = nokv.Table[str, dict[str, str]](db, "early", nokv.Json(dict), key="name", indexes=indexes)
    queue = Queue(db, b"early:", nokv.Utf8(), keep=timedelta(minutes=10))
    lock = Lock(db, b"lock:early")

    def finish_job() -> None:
        job = queue.get(timeout=1)
        job.finish()

    yield "create a table", table.create
    yield "insert", lambda: table.insert({"name": "a", "city": "Oslo"})
    yield "get a record", lambda: table.get("a")
    yield "add a job with an outcome", lambda: queue.put("usual")
    yield "add a job with a priority", lambda: queue.put("urgent", priority=1)
    yield "finish a job", finish_job
    yield "acquire a lock", lock.acquire
    yield "release a lock", lock.release


def result_of(db: nokv.Client, call: Callable[[], object]) -> str:
    """Returns "works", "not_applied", or what is wrong."""
    before = dict(db.scan())
    try:
        with nokv.deadline(CALL_S):
            call()
    except nokv.NokvError as error:
        if error.outcome != "not_applied":
            return f"{error.outcome}: {error}"
        return "not_applied" if dict(db.scan()) == before else f"keys have changed after: {error}"
    return "works"


def main(url: str) -> int:
    """Returns the exit code."""
    with nokv.Client(url, timeout=60) as db:
        for name, call in (*calls_of_keys(db), *calls_of_layers(db)):
            result = result_of(db, call)
            if result not in ("works", "not_applied"):
                print(f"{name}: {result}", file=sys.stderr)
                return 1
            print(f"{name}: {result}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
