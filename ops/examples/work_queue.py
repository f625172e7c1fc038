"""A queue of jobs whose workers may die: python ops/examples/work_queue.py [URL]

A worker that has died loses its claim, and another one gets the job. Each job is removed in the transaction that writes
its result. So a job may run more than once, but has exactly one result.
"""

import sys
import time
from collections.abc import Callable

import nokv
from nokv.recipes import Job, LeaseLostError, Queue

CLAIM_S = 1.0
"""If a worker does not renew its claim for this long, another worker can take the job."""
RESULTS = b"result:"


def finish(tx: nokv.Txn, job: Job[str], worker: str) -> None:
    """Write the result of a job and remove the job, both or none.

    Raises:
        LeaseLostError: the claim has expired.
    """
    job.finish(tx)
    tx.put(RESULTS + job.value.encode(), worker.encode())


def run(db: nokv.Client, *, sleep: Callable[[float], None] = time.sleep) -> dict[str, str]:
    """Two workers, one of which fails while it has a job. Returns who has done each job."""
    db.delete_range(prefix=b"queue:demo:")
    db.delete_range(prefix=RESULTS)
    queue = Queue(db, b"queue:demo:", nokv.Utf8(), ttl=CLAIM_S)
    for text in ("wash", "dry", "iron"):
        queue.put(text)

    try:
        with queue.get() as lost:
            print(f"worker-1 takes the job {lost.value} and fails")
            raise RuntimeError("no water")
    except RuntimeError:
        pass  # the job is due again after a pause
    for _ in range(2):
        with queue.get() as job:
            print(f"worker-2 does the job {job.value}")
            db.run(finish, job, "worker-2")
    sleep(CLAIM_S + 0.1)
    with queue.get() as job:
        print(f"worker-2 does the job {job.value}")
        db.run(finish, job, "worker-2")
    try:
        db.run(finish, lost, "worker-1")
        raise AssertionError("the result of a worker without a claim was accepted")
    except LeaseLostError as error:
        print(f"worker-1 continues and writes its result: refused, {error}")
    assert queue.size() == 0
    return {key.removeprefix(RESULTS).decode(): value.decode() for key, value in db.scan(prefix=RESULTS)}


def main(url: str) -> None:
    """Run the example on the cluster at `url`."""
    with nokv.Client(url) as db:
        print(run(db))


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "nokv://127.0.0.1:6658")
