"""RQ schedules due jobs, empties a long queue and cleans a large registry. See backlogs.py."""

import sys
from datetime import UTC, datetime
from uuid import uuid4

from redis import Redis
from rq import Queue
from rq.scheduler import RQScheduler

PORT, JOBS = map(int, sys.argv[1:])
DUE = JOBS // 5
db = Redis("127.0.0.1", PORT)
queue = Queue(connection=db)

for _ in range(DUE // 100):
    with db.pipeline() as block:
        for _ in range(100):
            job = queue.create_job(abs, (1,), status="scheduled")
            queue.schedule_job(job, datetime(2020, 1, 1, tzinfo=UTC), pipeline=block)
        block.execute()
scheduler = RQScheduler([queue], connection=db, logging_level="ERROR")
scheduler.acquire_locks()
print(f"schedule {DUE} due jobs", flush=True)
while queue.scheduled_job_registry.count:
    scheduler.enqueue_scheduled_jobs()
print(flush=True)
assert queue.count == DUE, queue.count

for at in range(DUE, JOBS, 200):  # the other steps read no job, so short records save time
    with db.pipeline() as block:
        for one in (added := [uuid4().hex for _ in range(at, at + 200)]):
            block.hset(f"rq:job:{one}", "status", "queued")
        block.rpush(queue.key, *added).execute()
ids = queue.job_ids
assert len(ids) == JOBS

registry = queue.finished_job_registry
for at in range(0, JOBS, 1000):
    db.zadd(registry.key, dict.fromkeys(ids[at : at + 1000], at + 1))
db.zadd(registry.key, {"kept": "+inf"})
print(f"clean a registry of {JOBS}", flush=True)
registry.cleanup()
print(flush=True)
assert registry.get_job_ids() == ["kept"]

print(f"empty a queue of {JOBS}", flush=True)
queue.empty()
print(flush=True)
assert queue.count == 0
assert not db.exists(*(f"rq:job:{one}" for one in ids[::50]))
