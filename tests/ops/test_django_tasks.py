"""The cluster test `django-tasks` notices wrong results, and the comparison of task queues omits the workers' start."""

from types import SimpleNamespace
from typing import Any

import pytest

from ops.bench.comparison.compare_django import drain_rate
from ops.bench.systems.task_queues import Stamp
from ops.cluster_tests.django_tasks import MAX_ATTEMPTS, Plan, fault_of

pytestmark = pytest.mark.slow

PLAN = Plan(21, "double")
LOST_WORKER = [SimpleNamespace(traceback="the claim has expired")]


def result(**changes: object) -> Any:
    """The result of PLAN after two attempts."""
    fields = {
        "task": SimpleNamespace(name="double", priority=0),
        "args": PLAN.args,
        "status": "SUCCESSFUL",
        "is_finished": True,
        "attempts": 2,
        "worker_ids": ["a", "b"],
        "errors": [],
        "return_value": {"doubled": 42, "attempt": 2, "worker": "b"},
    }
    return SimpleNamespace(**fields | changes)


@pytest.mark.parametrize(
    ("changes", "fault"),
    [
        ({}, None),
        ({"status": "RUNNING", "is_finished": False}, "stays RUNNING"),
        ({"args": [22, 0]}, "wrong task"),
        ({"return_value": {"doubled": 42, "attempt": 1, "worker": "a"}}, "wrong return value"),
        ({"status": "FAILED", "errors": LOST_WORKER}, "failed too early"),
        ({"status": "FAILED", "errors": LOST_WORKER, "attempts": MAX_ATTEMPTS}, None),
    ],
)
def test_a_result_must_belong_to_its_task_and_its_last_attempt(changes: dict[str, object], fault: str | None) -> None:
    assert fault_of(PLAN, None, result(**changes)) == fault


def test_a_result_that_differs_from_an_earlier_read_is_a_fault() -> None:
    assert fault_of(PLAN, result(attempts=1), result()) == "changed"


def test_the_time_of_a_backlog_begins_when_the_last_worker_has_started() -> None:
    alone = [Stamp(0, pid=1, started=second) for second in range(10)]
    together = [Stamp(0, pid=2 - at % 2, started=10 + at / 4) for at in range(21)]

    assert drain_rate(alone + together, processes=2) == 4


def test_a_backlog_that_one_worker_has_drained_alone_gives_no_throughput() -> None:
    with pytest.raises(RuntimeError, match="raise --tasks"):
        drain_rate([Stamp(0, pid=1, started=second) for second in range(10)], processes=2)
