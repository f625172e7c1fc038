"""Sends the mails of the shop: python -m shop.worker. Any number of workers may run."""

import asyncio
from dataclasses import replace

import nokv
from nokv.recipes import AsyncJob, async_work

from .store import Mail, db, mails, orders


async def send_mail(mail: Mail) -> None:
    """Stands for a call of another system. It happens at least once for each job, and sometimes twice."""
    print(f"mail to {mail.to}: {mail.text}")


async def confirm(tx: nokv.AsyncTxn, job: AsyncJob[Mail], customer: str, id: int) -> None:
    await job.finish(tx)  # so this transaction commits exactly once
    await orders.on(tx).update((customer, id), lambda order: replace(order, state="confirmed"))
    await mails.put(Mail(customer, "how was it?"), key=f"review:{customer}", delay=7 * 86400, replace=True, tx=tx)


async def handle(job: AsyncJob[Mail]) -> None:
    await send_mail(job.value)
    if job.value.confirms is not None:
        try:
            await db.run(confirm, job, job.value.to, job.value.confirms)
        except nokv.TableError as error:  # this release is too old for the table, so every job would fail
            raise SystemExit(error) from error


async def main() -> None:
    async with db:
        await orders.create()
        await mails.schedule("stock", Mail("staff", "count the stock"), cron="0 7 * * *", zone="Europe/Oslo")
        await async_work(mails, handle, concurrency=8, timeout=60)


if __name__ == "__main__":
    asyncio.run(main())
