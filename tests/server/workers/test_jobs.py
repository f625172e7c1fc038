"""A pass asks only the background jobs that have work."""

import sys
from types import FrameType

import pytest

from nokv.workers.base.effects import Effects
from nokv.workers.base.jobs import Job, Jobs
from nokv.workers.base.pacing import NOTHING_DUE_MS
from tests.server.workers.cluster import Cluster

pytestmark = pytest.mark.pure_python


class Countdown(Job):
    def __init__(self, steps: int) -> None:
        self.steps = steps

    def step(self, effects: Effects, now_ms: int) -> bool:
        self.steps -= 1
        return True

    @property
    def has_work(self) -> bool:
        return self.steps > 0


def test_a_job_takes_one_step_in_each_pass_until_it_has_no_work() -> None:
    jobs, job = Jobs(), Countdown(2)
    jobs.add(job)
    jobs.add(job)

    assert [jobs.step(Effects({}), 0) for _ in range(3)] == [True, True, False]
    assert (job.steps, jobs.active) == (0, ())


def test_a_job_becomes_active_at_its_last_deadline() -> None:
    jobs, early, late = Jobs(), Job(), Job()
    jobs.add_at(late, 5)
    jobs.add_at(early, 10)
    jobs.add_at(late, 20)

    jobs.add_due(19)
    assert (jobs.active, jobs.next_ms) == ((early,), 20)
    jobs.add_due(20)
    assert (jobs.active, jobs.next_ms) == ((early, late), NOTHING_DUE_MS)


def test_the_passes_of_a_put_and_a_get_ask_no_idle_job() -> None:
    cluster, asked = Cluster(), set()
    leader = cluster.leader()
    cluster.run(5000)
    cluster.until(lambda: all(store.ticking.due_ms - cluster.now_ms > 50 for store in cluster.stores.values()))

    def note(frame: FrameType, event: str, _argument: object) -> None:
        if event == "call" and isinstance(frame.f_locals.get("self"), Job):
            asked.add(frame.f_code.co_qualname)

    sys.setprofile(note)
    try:
        cluster.answer(cluster.put(leader, b"key", b"value"))
        value = cluster.value(cluster.answer(cluster.get(leader, b"key")))
        host = cluster.core(leader).host
        waits_for = host.due_ms, host.wants_sync
    finally:
        sys.setprofile(None)

    assert (value, waits_for, asked) == (b"value", (NOTHING_DUE_MS, False), set())
