"""Calls of recipes that `mypy --strict` must accept, or refuse where an error is ignored. Nothing here runs."""

from nokv.recipes import AsyncJob, AsyncQueue, Job, Queue, async_work, work


def blocking(mails: Queue[dict[str, str]], bills: Queue[str], refunds: Queue[str]) -> None:
    def send(job: Job[dict[str, str]]) -> None: ...
    def charge(job: Job[str]) -> bool:
        return True

    work({mails: send, bills: charge}, concurrency=8)
    work({mails: send, bills: lambda job: print(job.value)})
    work({mails: send, bills: charge}, None)
    handlers = {bills: charge, refunds: charge}
    work(handlers)
    work(handlers, charge)
    work(mails, send)
    work([bills, refunds], lambda job: job.value.upper())
    work([bills, refunds], lambda job: job.value.keys())  # type: ignore[attr-defined]
    work(mails, charge)  # type: ignore[arg-type]


async def with_asyncio(mails: AsyncQueue[dict[str, str]], bills: AsyncQueue[str], refunds: AsyncQueue[str]) -> None:
    async def send(job: AsyncJob[dict[str, str]]) -> None: ...
    async def charge(job: AsyncJob[str]) -> bool:
        return True

    await async_work({mails: send, bills: charge}, concurrency=8)
    await async_work(mails, send)
    await async_work([bills, refunds], charge)
    await async_work(mails, charge)  # type: ignore[arg-type]
