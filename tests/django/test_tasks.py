"""The back end of `django.tasks` stores each task as a job, and reports the job's outcome as its result."""

import asyncio
import io
import math
import sqlite3
import threading
from concurrent.futures import CancelledError
from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import connections, transaction
from django.tasks import default_task_backend as backend
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.tasks.signals import task_finished, task_started
from django.test import override_settings

import nokv
from nokv.django.management.commands.nokv_worker import Command
from nokv.django.tasks import retry_on
from nokv.django.worker import TaskWorker
from nokv.recipes import LeaseLostError
from tests.django.conftest import BACKEND
from tests.processes.waiting import wait_until

pytestmark = pytest.mark.usefixtures("shop")


def run_worker(*arguments):
    log = io.StringIO()
    call_command(Command(), "--until-idle", *arguments, stdout=log, stderr=log)
    return log.getvalue()


def ended(result):
    run_worker()
    result.refresh()
    return result


def with_options(**options):
    return override_settings(TASKS={"default": {"BACKEND": BACKEND, "QUEUES": [], "OPTIONS": options}})


def test_a_task_has_the_same_result_in_signals_and_lookups(shop, signals):
    result = shop.echo.using(priority=5, queue_name="bulk-mail").enqueue(value=(1, 2))
    assert result == shop.echo.get_result(result.id)
    assert (result.status, result.attempts, result.kwargs) == ("READY", 0, {"value": [1, 2]})

    ended(result)

    assert (result.status, result.return_value, result.attempts, result.errors) == ("SUCCESSFUL", [1, 2], 1, [])
    assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at
    assert [name for name, _ in signals] == ["enqueued", "started", "finished"]
    assert (signals[1][1].status, signals[1][1].started_at) == ("RUNNING", result.started_at)
    assert signals[2][1] == result


def test_the_asynchronous_calls_run_an_asynchronous_task(shop):
    result = asyncio.run(shop.async_echo.aenqueue("tea"))
    run_worker()
    assert asyncio.run(shop.async_echo.aget_result(result.id)).return_value == "tea"


def test_a_task_sees_its_context(shop):
    result = shop.describe.enqueue()
    assert ended(result).return_value == [1, result.id, "RUNNING"]


@pytest.mark.parametrize(
    ("value", "stored"),
    [({1: b"a"}, {"1": "a"}), (2**80, 2**80), (math.inf, math.inf), ("\ud800", "\ud800"), (0, 0)],
    ids=["keys", "long", "infinite", "surrogate", "zero"],
)
def test_arguments_and_return_values_are_the_json_of_django(shop, signals, value, stored):
    result = shop.echo.enqueue(value)
    assert result.args == [stored]
    assert ended(result).return_value == signals[-1][1].return_value == stored


def test_text_counts_towards_the_limit_with_its_size_in_utf_8(shop):
    assert ended(shop.echo.enqueue("ü" * 400_000)).status == "SUCCESSFUL"


def test_priorities_and_run_after_decide_the_order(shop, nokv_clock):
    later = datetime.fromtimestamp(nokv_clock(), UTC) + timedelta(hours=1)
    deferred = shop.echo.using(priority=100, run_after=later).enqueue("later")
    for priority in (0, -100, 7.0):
        shop.echo.using(priority=priority).enqueue(priority)

    assert ended(deferred).status == "READY"
    nokv_clock.advance(3601)

    assert ended(deferred) == backend.get_result(deferred.id)
    assert shop.calls == [7, 0, -100, "later"]


def test_times_are_local_without_use_tz(shop, nokv_clock):
    with override_settings(USE_TZ=False, TIME_ZONE="Asia/Tokyo"):
        now = datetime.fromtimestamp(nokv_clock(), UTC).replace(tzinfo=None) + timedelta(hours=9)
        result = shop.echo.using(run_after=now + timedelta(minutes=1)).enqueue()
        assert ended(result).status == "READY"
        nokv_clock.advance(61)
        assert timedelta(minutes=1) < ended(result).finished_at - now < timedelta(minutes=2)


def test_an_exception_ends_the_task_and_is_logged_with_its_traceback(shop, signals):
    result = shop.fail.enqueue("no tea")

    log = run_worker()
    result.refresh()

    (error,) = result.errors
    assert (result.status, result.attempts, error.exception_class) == ("FAILED", 1, ValueError)
    assert error.traceback.endswith("ValueError: no tea\n")
    assert "ValueError: no tea" in log
    assert [one for name, one in signals if name == "finished"] == [result]


def test_system_exit_ends_only_its_task(shop):
    first, second = shop.leave.enqueue(), shop.echo.enqueue()
    assert ended(first).errors[0].exception_class is SystemExit
    assert ended(second).status == "SUCCESSFUL"


@pytest.mark.parametrize(("failures", "status"), [(2, "SUCCESSFUL"), (3, "FAILED")])
def test_retry_on_repeats_a_task_up_to_max_attempts(shop, signals, nokv_clock, failures, status):
    result = shop.flaky.enqueue(failures)
    for attempt in (1, 2):
        assert (ended(result).status, result.attempts, result.finished_at) == ("READY", attempt, None)
        nokv_clock.advance(60)

    assert (ended(result).status, result.attempts, len(result.errors)) == (status, 3, failures)
    assert result.started_at < result.last_attempted_at
    assert [name for name, _ in signals] == ["enqueued", "started", "started", "started", "finished"]


def test_attempts_count_beyond_those_that_the_queue_describes(shop):
    with with_options(max_attempts=20, backoff=0):
        result = shop.flaky.enqueue(11)
        run_worker("--queue", "default")
        result.refresh()
    assert (result.return_value, result.attempts) == (12, 12)


@pytest.mark.parametrize(("kind", "error"), [("object", TypeError), ("large", nokv.LimitError)])
def test_a_result_that_cannot_be_stored_fails_the_task_once(shop, signals, nokv_clock, kind, error):
    result = ended(shop.unstorable.enqueue(kind))
    nokv_clock.advance(600)

    assert (ended(result).status, result.errors[0].exception_class, shop.calls) == ("FAILED", error, [kind])
    assert [one for name, one in signals if name == "finished"] == [result]


def test_a_task_that_kills_its_workers_fails_and_a_receiver_can_enqueue(shop, signals, nokv_clock):
    def follow_up(task_result, **_):
        if task_result.status == "FAILED":
            shop.echo.enqueue("follow-up")

    run_worker()
    result = shop.echo.enqueue("culprit")
    for _ in range(3):
        backend.queue().get(timeout=0)._lease.stop()
        assert backend.get_result(result.id).status == "RUNNING"
        nokv_clock.advance(16)

    task_finished.connect(follow_up)
    ended(result)
    task_finished.disconnect(follow_up)

    assert (result.status, shop.calls) == ("FAILED", ["follow-up"])
    assert [error.exception_class for error in result.errors] == [LeaseLostError] * 3
    assert [one for name, one in signals if name == "finished" and one.id == result.id] == [result]


def test_an_error_of_a_receiver_does_not_change_the_result(shop):
    def broken(**_):
        raise RuntimeError

    for signal in (task_started, task_finished):
        signal.connect(broken)
    result = ended(shop.echo.enqueue(1))
    for signal in (task_started, task_finished):
        signal.disconnect(broken)
    assert (result.status, shop.calls) == ("SUCCESSFUL", [1])


def test_a_broken_sql_connection_does_not_reach_the_next_task(shop):
    results = [shop.query_and_break.enqueue() for _ in range(30)]
    run_worker("--concurrency", "4")
    assert {backend.get_result(result.id).status for result in results} == {"SUCCESSFUL"}


def test_persistent_sql_connections_are_tested_before_use_and_closed_at_the_end(shop):
    connections.settings["default"]["CONN_MAX_AGE"] = None
    ended(shop.connect.enqueue())

    ((connection, is_tested),) = shop.calls
    assert is_tested
    with pytest.raises(sqlite3.ProgrammingError, match="closed"):
        connection.execute("SELECT 1")


@pytest.mark.parametrize("path", ["tests.django.shop_tasks.plain", "tests.django.shop_tasks.newer"])
def test_a_worker_calls_only_tasks_and_leaves_unknown_ones_to_others_until_keep_is_over(shop, nokv_clock, path):
    with with_options(max_attempts=1, keep=3600):
        job_id = backend.queue().put({"task": path, "args": [], "kwargs": {}, "run_after": None})
        for _ in range(6):
            assert "cannot import its task" in run_worker("--queue", "default")
            assert (backend.queue().job(job_id).state, backend.queue().job(job_id).attempts) == ("delayed", 0)
            nokv_clock.advance(601)
        run_worker("--queue", "default")
        job = backend.queue().job(job_id)
    assert (job.state, job.log[0].error_class, shop.calls) == ("dead", "builtins.ImportError", [])


@pytest.mark.parametrize(("max_attempts", "status"), [(1, "FAILED"), (2, "READY")])
def test_a_task_that_outlasts_the_grace_period_has_failed_without_a_crash(shop, signals, max_attempts, status):
    stop, go_on = shop.calls[:] = threading.Event(), threading.Event()
    with with_options(max_attempts=max_attempts):
        result = shop.wait_for_test.enqueue()
        worker = TaskWorker(backend, ["default"])
        worker.run(stop=stop, grace=0, until_idle=True)
        result.refresh()

        assert (result.status, result.errors[0].exception_class) == (status, InterruptedError)
        assert [name for name, _ in signals].count("finished") == (status == "FAILED")
        go_on.set()
        wait_until(lambda: not worker.has_running_tasks, "the end of the task")
        assert backend.get_result(result.id) == result


# ---- transactions ----------------------------------------------------------------------------------------------------


def test_a_task_inside_atomic_is_enqueued_by_the_commit_with_its_earlier_arguments(shop, signals):
    value = [1]
    with transaction.atomic():
        result = shop.echo.enqueue(value)
        value.append(2)
        assert (backend.queue().size(), signals, result.enqueued_at) == (0, [], None)

    assert signals == [("enqueued", backend.get_result(result.id))]
    assert ended(result).return_value == [1]


@pytest.mark.parametrize(("outer", "inner"), [("default", "default"), ("default", "b"), ("b", "default")])
def test_a_rollback_of_any_open_sql_transaction_drops_the_task(shop, outer, inner):
    with transaction.atomic(outer):
        with suppress(KeyError), transaction.atomic(inner):
            shop.echo.enqueue("rolled back")
            raise KeyError
        with transaction.atomic(inner):
            shop.echo.enqueue("committed")
        assert backend.queue().size() == 0
    run_worker()
    assert shop.calls == ["committed"]


def test_a_cancellation_follows_the_sql_transaction(shop):
    earlier = shop.echo.enqueue("earlier")
    with suppress(KeyError), transaction.atomic():
        backend.cancel(earlier.id)
        raise KeyError
    with transaction.atomic():
        backend.cancel(shop.echo.enqueue("cancelled").id)
    run_worker()
    assert shop.calls == ["earlier"]


def test_invalid_tasks_are_refused_before_the_sql_commit(shop):
    with transaction.atomic():
        with pytest.raises(nokv.LimitError):
            shop.echo.enqueue("x" * (2 << 20))
        with pytest.raises(TypeError):
            shop.echo.enqueue(object())
        with pytest.raises(TypeError):
            shop.echo.enqueue({(1, 2): 3})
        with pytest.raises(nokv.UsageError, match="34 years"):
            shop.echo.using(run_after=datetime(2200, 1, 1, tzinfo=UTC)).enqueue()
        with pytest.raises(InvalidTask, match="put @task above"):
            shop.misnamed.enqueue()
    assert backend.queue().size() == 0


def test_a_task_on_a_transaction_of_nokv_is_enqueued_only_with_its_writes(shop, nokv_memory):
    with suppress(KeyError), nokv_memory.begin() as tx:
        with pytest.raises(nokv.UsageError, match=r"task\.on\(tx\)"):
            shop.echo.enqueue("forgotten")
        shop.echo.on(tx).enqueue("rolled back")
        shop.echo.on(nokv_memory).enqueue("at once")
        raise KeyError
    result = nokv_memory.run(lambda tx: shop.echo.on(tx).enqueue("committed"))

    assert result == backend.get_result(result.id)
    run_worker()
    assert shop.calls == ["at once", "committed"]


# ---- further calls ---------------------------------------------------------------------------------------------------


def test_a_result_expires_after_keep(shop, nokv_clock):
    result = ended(shop.echo.enqueue())
    nokv_clock.advance(timedelta(days=7, seconds=1))
    for call in (backend.get_result, backend.wait):
        with pytest.raises(TaskResultDoesNotExist):
            call(result.id)


@pytest.mark.parametrize("result_id", ["", "123", "default-", "default-ab", "other-ab", "default-:job:", "é-\0"])
def test_any_other_text_names_no_result(result_id):
    with pytest.raises(TaskResultDoesNotExist):
        backend.get_result(result_id)
    backend.cancel(result_id)


def test_a_cancelled_task_has_failed_and_never_runs(shop):
    result = shop.echo.enqueue()
    with pytest.raises(TimeoutError):
        backend.wait(result.id, timeout=0)

    backend.cancel(result.id)

    run_worker()
    waited = backend.wait(result.id)
    assert (waited.status, waited.errors[-1].exception_class, shop.calls) == ("FAILED", CancelledError, [])


def test_a_schedule_enqueues_its_task_until_it_is_removed(shop, signals, nokv_clock):
    backend.schedule(shop.echo, cron="@hourly", args=["digest"])
    nokv_clock.advance(3600)
    run_worker()
    result = backend.get_result(signals[-1][1].id)

    assert (result.return_value, result.enqueued_at.minute) == ("digest", 0)
    assert backend.unschedule(shop.echo)
    assert backend.queue().schedules() == []


def test_a_schedule_follows_its_task_to_another_queue(shop):
    backend.schedule(shop.echo, cron="@hourly")
    backend.schedule(shop.echo.using(queue_name="bulk-mail"), cron="@hourly")
    assert [len(backend.queue(name).schedules()) for name in ("default", "bulk-mail")] == [0, 1]
    assert [backend.unschedule("tests.django.shop_tasks.echo") for _ in range(2)] == [True, False]


def test_a_worker_serves_only_the_named_queues(shop):
    shop.echo.enqueue("default")
    shop.echo.using(queue_name="bulk-mail").enqueue("mail")
    run_worker("--queue", "bulk-mail")
    assert shop.calls == ["mail"]


def test_the_longest_name_of_a_queue_gives_an_id_below_64_characters(shop):
    with with_options():
        assert len(shop.echo.using(queue_name="q" * 29).enqueue().id) == 63
        for name in ("q" * 30, "default:job"):
            with pytest.raises(InvalidTask, match="1 to 29"):
                shop.echo.using(queue_name=name)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--queue", "mail"], "no queue 'mail'"),
        (["--backend", "b"], "no entry 'b'"),
        (["--concurrency", "0"], "above 0"),
    ],
)
def test_the_command_names_an_invalid_option(arguments, message):
    with pytest.raises(CommandError, match=message):
        run_worker(*arguments)


@pytest.mark.parametrize("options", [{"retries": 3}, {"keep": None}, {"keep": "7d"}, {"max_attempts": 0}])
def test_invalid_settings_name_the_option(options):
    with with_options(**options), pytest.raises(ImproperlyConfigured, match=next(iter(options))):
        backend.queue()


def test_retry_on_takes_only_classes_of_exceptions(shop):
    with pytest.raises(TypeError, match="classes of exceptions"):
        retry_on(shop.plain)
    with pytest.raises(TypeError, match="put it below"):
        retry_on(OSError)(shop.echo)
