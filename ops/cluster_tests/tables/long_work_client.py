"""The process that does the work of long_work.py. Its memory is measured, so it imports only what a program needs."""

import asyncio
import sys
import time
from multiprocessing.queues import SimpleQueue
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

import nokv

RAISE: Final = 100
"""What the transaction adds to a price. `update` adds 1."""
TIMEOUT_S: Final = 900.0


class Options(Struct, frozen=True):
    """Options of a run."""

    records: int = 200_000
    together: int = 50_000
    rate: float = 50.0
    seed: int = 1


class Report(Struct):
    """The result of a run. `failed` single updates had no effect; they wait for the keys of the transaction."""

    update_s: float = 0.0
    update_mb: int = 0
    transaction_s: float = 0.0
    transaction_mb: int = 0
    transaction_bytes: int = 0
    attempts: int = 0
    first_start_ts: int = 0
    commit_ts: int = 0
    pause_s: float = 0.0
    follower_mb: int = 0
    single_updates: dict[str, int] = {}
    findings: list[str] = []

    @property
    def passed(self) -> bool:
        """Whether there are no findings."""
        return not self.findings


class Item(Struct):
    """A record. Long work changes `price`, and single updates change `sold`."""

    id: int
    price: int = 0
    sold: int = 0
    note: str = "a record has about 100 bytes, like the row of a small table"


def items(db: nokv.AsyncClient) -> nokv.AsyncTable[int, Item]:
    """The table."""
    return nokv.AsyncTable(db, "items", nokv.Msgpack(Item), key="id", indexes={"price": nokv.Index("price")})


def work(url: str, options: Options, may_kill: Event, results: SimpleQueue[Report]) -> None:
    """Do both steps. `may_kill` is set in the middle of the first, and when a repeated transaction commits."""
    report, halfway = Report(), list[Item]()

    async def measure_pauses() -> None:
        while True:
            before_s = time.thread_time()
            await asyncio.sleep(0.005)
            report.pause_s = max(report.pause_s, round(time.thread_time() - before_s, 3))

    def add_one(item: Item) -> Item:
        if item.id == options.records // 2 and not halfway:
            halfway.append(item)
            may_kill.set()
        return replace(item, price=item.price + 1)

    async def raise_prices(tx: nokv.AsyncTxn) -> nokv.AsyncTxn:
        await table.on(tx).scan(end=options.together).update(lambda item: replace(item, price=item.price + RAISE))
        report.attempts, report.transaction_bytes = tx.attempt, tx.size_bytes
        report.first_start_ts = report.first_start_ts or tx.start_ts
        if tx.attempt == 2:
            may_kill.set()
        return tx

    def log_retry(error: nokv.NokvError, attempt: int) -> None:
        log(f"attempt {attempt} has failed: {error}")

    async def main() -> None:
        async with db:
            pauses, began = asyncio.create_task(measure_pauses()), time.monotonic()
            await table.find("price", end=RAISE).update(add_one)
            report.update_s, report.update_mb, began = round(time.monotonic() - began, 1), peak_mb(), time.monotonic()
            log(f"updated in {report.update_s} s")
            report.commit_ts = (
                await db.attempts(timeout=TIMEOUT_S, on_retry=log_retry).run(raise_prices)
            ).commit_ts or 0
            report.transaction_s, report.transaction_mb = round(time.monotonic() - began, 1), peak_mb()
            pauses.cancel()

    table = items(db := nokv.AsyncClient(url))
    asyncio.run(main())
    results.put(report)


def peak_mb() -> int:
    """The most memory that this process has used. `ru_maxrss` would include that of its parent."""
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) * 1024 // 10**6


def log(text: str) -> None:
    """Write a line as the main process does."""
    print(time.strftime("%H:%M:%S"), text, file=sys.stderr)
