"""arq: jobs, deferred jobs and results."""

import asyncio

import journal
from arq.connections import RedisSettings, create_pool
from arq.jobs import Job


async def square(_context: object, number: int) -> int:
    return journal.execute(number)


class WorkerSettings:
    functions = (square,)
    redis_settings = RedisSettings.from_dsn(journal.URL)


def main(runner: asyncio.Runner) -> None:
    pool = runner.run(create_pool(WorkerSettings.redis_settings))

    def enqueue(number: int) -> Job:
        delay_s = journal.DELAY_S if journal.is_delayed(number) else None
        job = runner.run(pool.enqueue_job("square", number, _defer_by=delay_s))
        assert job is not None
        return job

    for number, job in journal.repeat(enqueue).items():
        assert runner.run(job.result()) == number * number


if __name__ == "__main__":
    with asyncio.Runner() as runner:
        main(runner)
