"""Imports a table in batches, and continues where it was stopped: python ops/examples/import_csv.py FILE [URL]

Shows a typed space, and transactions with many keys. Each batch and the progress are written in the same transaction,
so after a crash the import continues exactly after the last batch. `nokv import` reads tables with the same
function.
"""

import csv
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from pathlib import Path

import nokv
from nokv.exchange.csv_rows import Wanted
from nokv.exchange.reader import read_sheet
from nokv.exchange.text import Row, Source

BATCH_ROWS = 500
PATIENCE_S = 120.0
"""Longest time to wait for a cluster that does not answer, for example while a node restarts."""
Record = dict[str, str]


def load(db: nokv.Client, path: Path, table: str, *, key: str | None = None, batches_max: int | None = None) -> int:
    """Write every row under the value of its column `key` (None: the first one). Returns the number of rows written.

    Another call with the same file continues where the last one stopped. `batches_max`: stop after this many batches.

    Raises:
        ValueError: the column does not exist, or a row is invalid. All rows before it are written.
    """
    records = db.space(table.encode() + b":row:", key=nokv.Utf8(), value=nokv.Json(Record))
    progress = table.encode() + b":progress:" + path.name.encode()
    done = written = int(db.get(progress, b"0"))

    def write(tx: nokv.Txn, batch: dict[str, Record], begin: int, end: int) -> None:
        if int(tx.get(progress, b"0")) == begin:  # otherwise an earlier attempt has written it
            records.on(tx).put_many(batch)
            tx.put(progress, b"%d" % end)

    total = _count(path)
    with path.open("rb") as file:
        found = read_sheet(file, Source(form="csv"), Wanted([key] if key else []))
        column = key or next(iter(found.names or ()), "")
        for number, rows in enumerate(_batches(islice(found.rows, done, None))):
            if number == batches_max:
                break
            valid = [{name: str(cell or "") for name, cell in row.fields.items()} for row in rows if not row.fault]
            batch = {record[column]: record for record in valid}
            _patiently(partial(db.run, write, batch, written, written + len(valid)))
            written += len(valid)
            print(f"{written} of {total} rows", file=sys.stderr)
            if rows[-1].fault:
                raise ValueError(
                    f"{path}, line {rows[-1].line}: {rows[-1].fault}. Correct the line and run the import again"
                )
    return written - done


def _batches(rows: Iterator[Row]) -> Iterator[list[Row]]:
    """Lists of rows. An invalid row is the last one of its list."""
    batch: list[Row] = []
    try:
        for row in rows:
            batch.append(row)
            if row.fault or len(batch) == BATCH_ROWS:
                yield batch
                batch = []
    except ValueError:  # the file is damaged from here on
        if batch:
            yield batch
        raise
    if batch:
        yield batch


def _count(path: Path) -> int | str:
    """The number of rows, for the progress."""
    try:
        with path.open("rb") as file:
            return sum(1 for _ in read_sheet(file, Source(form="csv"), Wanted()).rows)
    except ValueError:
        return "?"


def _patiently(write: Callable[[], None]) -> None:
    """Repeat a transaction until the cluster answers. Its outcome may be unknown, so it must allow a repetition."""
    give_up_s = time.monotonic() + PATIENCE_S
    while True:
        try:
            write()
            return
        except nokv.NokvError as error:
            if not (error.retryable or error.outcome == "unknown") or time.monotonic() > give_up_s:
                raise
        time.sleep(0.5)


def run(db: nokv.Client, *, rows: int = 1_200) -> int:
    """Create a file, import a part of it, stop, and import the rest. Returns the number of rows in the store."""
    db.delete_range(prefix=b"cities:")
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "cities.csv"
        with path.open("w", newline="") as file:
            writer = csv.writer(file)
            writer.writerow(["name", "people"])
            writer.writerows((f"city-{number:05}", number * 10) for number in range(rows))
        first = load(db, path, "cities", key="name", batches_max=1)
        second = load(db, path, "cities", key="name")
        print(f"{first} rows, stopped, {second} more, then {load(db, path, 'cities', key='name')}")
    cities = db.space(b"cities:row:", key=nokv.Utf8(), value=nokv.Json(Record))
    assert cities["city-00042"] == {"name": "city-00042", "people": "420"}
    return cities.count()


def main(url: str) -> None:
    """Run the example on the cluster at `url`."""
    with nokv.Client(url, txn_timeout=30.0) as db:
        print(run(db), "rows imported")


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit("usage: import_csv.py FILE [URL]; the first column is the key")
    source = Path(sys.argv[1])
    try:
        with nokv.Client(sys.argv[2] if len(sys.argv) > 2 else None) as client:
            print(load(client, source, source.stem), "rows imported")
    except (nokv.NokvError, OSError, ValueError) as error:
        sys.exit(f"error: {error}")
