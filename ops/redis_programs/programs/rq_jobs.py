"""RQ: jobs, the scheduler, results, a dependency and the registries."""

from datetime import timedelta

import journal
from redis import Redis
from rq import Queue, Worker
from rq.job import Job

queue = Queue(connection=Redis.from_url(journal.URL))


def enqueue(number: int) -> Job:
    if journal.is_delayed(number):
        return queue.enqueue_in(timedelta(seconds=journal.DELAY_S), journal.execute, number)
    return queue.enqueue(journal.execute, number)


def result_of(job: Job) -> object:
    journal.wait_until(lambda: job.get_status() in ("finished", "failed"))
    return job.return_value()


if __name__ == "__main__":
    jobs = journal.repeat(enqueue)
    for number, job in jobs.items():
        assert result_of(job) == number * number
    assert result_of(queue.enqueue(abs, -2, depends_on=queue.enqueue(abs, -1))) == 2
    assert {job.id for job in jobs.values()} <= set(queue.finished_job_registry.get_job_ids())
    assert Worker.count(queue=queue) == 1
