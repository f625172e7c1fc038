"""Checks that a queue loses no job, and that transactions finish a job exactly once.

- A job that is taken was added. No two workers get the same attempt of a job.
- Nobody takes a job after a transaction has finished it. Only the last attempt can commit such a transaction.
- When the queue is empty, a worker has begun to finish each job that was acknowledged or taken.
- The counter of a job is 1 if a transaction has finished the job, and does not exist otherwise.

The workers must finish all attempts of a job in the same way, with a counter or without one.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from nokv.testing.checkers.finding import Anomaly
from nokv.testing.checkers.history import Call, Outcome
from nokv.testing.checkers.operations import CountJobs, FinishJob, PutJob, TakeJob


def check_queue(calls: Iterable[Call]) -> list[Anomaly]:
    """Return every violation. Lost jobs and wrong counters are found only if the history has a `CountJobs`."""
    by_job: defaultdict[int, list[Call]] = defaultdict(list)
    counts: dict[int, int] | None = None
    for call in calls:
        if isinstance(call.operation, PutJob | TakeJob | FinishJob) and call.operation.job:
            by_job[call.operation.job].append(call)
        elif isinstance(call.operation, CountJobs) and call.told:
            counts = dict(call.operation.counts)
    jobs = [_Job(number, of_job) for number, of_job in by_job.items()]
    found = [anomaly for job in jobs for anomaly in job.wrong_claims()]
    if counts is not None:
        found += [anomaly for job in jobs for anomaly in job.wrong_end(counts.get(job.number, 0))]
    return found


class _Job:
    """The calls of one job."""

    def __init__(self, number: int, calls: Sequence[Call]) -> None:
        self.number = number
        self._calls = calls
        self._puts = [call.outcome for call in calls if isinstance(call.operation, PutJob)]
        self._takes = [(call, call.operation.attempt) for call in calls if isinstance(call.operation, TakeJob)]
        finishes = [(call, call.operation) for call in calls if isinstance(call.operation, FinishJob)]
        self._is_done_without_counter = any(not finish.is_counted for _, finish in finishes)
        counted = [(call, finish.attempt) for call, finish in finishes if finish.is_counted]
        self._count_max = sum(call.outcome is not Outcome.FAIL for call, _ in counted)
        self._committed = [(call, attempt) for call, attempt in counted if call.outcome is Outcome.OK]

    def wrong_claims(self) -> Iterator[Anomaly]:
        if self._takes and all(outcome is Outcome.FAIL for outcome in self._puts):
            yield self._anomaly("unknown job", "was taken, but not added")
        if len({attempt for _, attempt in self._takes}) < len(self._takes):
            yield self._anomaly("claimed twice", "was taken twice with the same attempt")
        if any(finish.precedes(take) for finish, _ in self._committed for take, _ in self._takes):
            yield self._anomaly("taken after finish", "was taken after it was finished")
        elif any(finished < taken for _, finished in self._committed for _, taken in self._takes):
            yield self._anomaly("finished without the claim", "was finished by a worker that had lost the job")

    def wrong_end(self, count: int) -> Iterator[Anomaly]:
        if max(count, len(self._committed)) > 1:
            yield self._anomaly("finished twice", f"has the count {count}")
        elif not len(self._committed) <= count <= self._count_max:
            yield self._anomaly("wrong count", f"has the count {count}")
        elif (Outcome.OK in self._puts or self._takes) and not (count or self._is_done_without_counter):
            yield self._anomaly("lost job", "was not finished, but the queue is empty")

    def _anomaly(self, name: str, text: str) -> Anomaly:
        return Anomaly(name, "\n  ".join([f"job {self.number} {text}", *(call.describe() for call in self._calls)]))
