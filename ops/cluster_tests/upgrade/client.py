"""The client process of a rolling upgrade. It runs with the package of either version, so it is started by its path
and uses only the public interface of the last release.

    client.py write URL JOURNAL   write until stdin ends, and append one JSON line for each operation to the journal
    client.py check URL JOURNAL   read the keys of all operations in a journal, and print a line for each wrong one
    client.py refused URL TEXT    write until the error contains the text, and print its outcome

Every operation writes new keys, so that a later write cannot hide the loss of an earlier one. The operations are in
turn a put and a transaction over several regions. The value of a key is the name of its operation. Some operations
also use a table, a queue and a lock that the clients share (`Shared`).
"""

import hashlib
import json
import select
import sys
from itertools import count
from pathlib import Path
from typing import Final

import nokv
import nokv.recipes

TIMEOUT_S: Final = 60.0
"""Longer than the restart of a node on a busy machine, so that no call has a reason to fail."""
REFUSAL_S: Final = 3.0
TRANSACTION_KEYS: Final = 3
SHARED_EVERY: Final = 10


class Shared:
    """Each turn inserts a record and adds a job, finishes a job of any client, and counts itself under a lock."""

    def __init__(self, db: nokv.Client) -> None:
        self.db = db
        indexes = {"upper": nokv.Index[dict[str, str]]("upper", unique=True)}
        self.table = nokv.Table[str, dict[str, str]](db, "turns", nokv.Json(dict), key="name", indexes=indexes)
        self.queue = nokv.recipes.Queue(db, b"turns:", nokv.Utf8())
        self.lock = nokv.recipes.Lock(db, b"lock:turns")

    def take_turn(self, name: str) -> str:
        """Returns the error; "" if there was none."""
        try:
            self.table.create()
            self.table.insert({"name": name, "upper": name.upper()})
            self.queue.put(name)
            with self.queue.get(timeout=TIMEOUT_S) as job:
                self.db.run(lambda tx: (job.finish(tx), tx.append(b"done:" + job.value.encode(), b"x")))
            with self.lock:
                self.db.put(b"turns", b"%d" % (int(self.db.get(b"turns", b"0")) + 1))
        except nokv.NokvError as error:
            return f"{type(error).__name__}: {error}"
        return ""

    def check(self) -> None:
        """Print what is wrong after all clients have ended."""
        self.table.create()
        report, done = self.table.check(), dict(self.db.scan(prefix=b"done:"))
        counts = {report.records, int(self.db.get(b"turns", b"0")), len(done), sum(map(len, done.values()))}
        if report.differences or len(counts) > 1 or self.queue.size():
            print(f"the turns have the counts {counts}, {self.queue.size()} jobs left, and {report.differences}")


def write(db: nokv.Client, journal: Path) -> None:
    """Write and read back new keys until stdin ends, which also happens when the parent process dies."""
    shared = Shared(db)
    with journal.open("a", buffering=1) as lines:
        for number in count():
            if select.select([sys.stdin], [], [], 0)[0]:
                return
            name = f"{journal.stem} {number}"
            keys = [_key(name, at) for at in range(TRANSACTION_KEYS if number % 2 else 1)]
            error = _write_and_read(db, keys, name.encode())
            if not error and number % SHARED_EVERY == 0:
                error = shared.take_turn(name)
            print(json.dumps({"name": name, "keys": [key.hex() for key in keys], "error": error}), file=lines)


def _key(name: str, at: int) -> bytes:
    """A hash, so that the keys are spread over all regions."""
    return hashlib.blake2b(f"{name} {at}".encode(), digest_size=12).digest()


def _write_and_read(db: nokv.Client, keys: list[bytes], value: bytes) -> str:
    """Write the keys atomically, and read one of them. Returns the error; "" if there was none."""

    def put_all(tx: nokv.Txn) -> None:
        for key in keys:
            tx.put(key, value)

    try:
        if len(keys) == 1:
            db.put(keys[0], value)
        else:
            db.run(put_all)
        found = db.get(keys[-1])
    except nokv.NokvError as error:
        return f"{type(error).__name__}: {error}"
    return "" if found == value else f"a read after the write returned {found!r}"


def check(db: nokv.Client, journal: Path) -> None:
    """Print each operation without an error whose keys do not all have its value."""
    Shared(db).check()
    stored = {key.hex(): value for key, value in db.scan()}
    for operation in map(json.loads, journal.read_text().splitlines()):
        found = [stored.get(key) for key in operation["keys"]]
        if not operation["error"] and set(found) != {operation["name"].encode()}:
            print(f"{operation['name']}: the keys {operation['keys']} have the values {found}")


def refused(db: nokv.Client, text: str) -> str:
    """The outcome of the first write whose error contains the text, or what has happened instead."""
    last = ""
    for _ in range(int(TIMEOUT_S / REFUSAL_S)):
        try:
            with nokv.deadline(REFUSAL_S):
                db.put(b"refused", b"")
        except nokv.NokvError as error:
            last = str(error)
            if text in last:
                return error.outcome
        else:
            return "success"
    return last


if __name__ == "__main__":
    task, url, argument = sys.argv[1:]
    with nokv.Client(url, timeout=TIMEOUT_S, connect_timeout=TIMEOUT_S) as client:
        if task == "refused":
            print(refused(client, argument))
        else:
            {"write": write, "check": check}[task](client, Path(argument))
