"""Confirms the orders that the service has accepted: python -m shop.worker

Any number of workers may run. If a worker dies, another worker takes its job.
"""

import asyncio
import logging
from contextlib import suppress
from dataclasses import replace

import nokv
from nokv.recipes import AsyncJob

from .store import Confirmation, confirmations, db, orders

log = logging.getLogger(__name__)


async def send_mail(customer: str, id: int) -> None:
    """Stands for a call of another system. It happens at least once for each order, and sometimes twice."""
    log.info("mail to %s: order %d is confirmed", customer, id)


async def confirm(job: AsyncJob[Confirmation]) -> None:
    customer, id = job.value.customer, job.value.id

    async def record(tx: nokv.AsyncTxn) -> None:  # exactly once, because the job ends in the same transaction
        await job.finish(tx)
        await orders.on(tx).update((customer, id), lambda order: replace(order, state="confirmed"))

    async with job:  # after an error, the job is due again later
        await send_mail(customer, id)
        await db.run(record)


async def main() -> None:
    async with db:
        await orders.create()
        async for job in confirmations:
            try:
                await confirm(job)
            except nokv.TableError:  # this release is too old for the table, so every job would fail
                raise
            except Exception:
                log.exception("attempt %d to confirm %s has failed", job.attempt, job.value)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    with suppress(KeyboardInterrupt):
        asyncio.run(main())
