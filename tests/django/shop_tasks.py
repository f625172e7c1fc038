"""The tasks of the tests. `@task` needs Django's settings, so the fixture `shop` imports this module."""

import sys

from django.db import connection
from django.tasks import task

from nokv.django.tasks import retry_on

calls = []


@task
def echo(value=None):
    calls.append(value)
    return value


@task
async def async_echo(value):
    return value


@task(takes_context=True)
def describe(context):
    return [context.attempt, context.task_result.id, context.task_result.status]


@task
def fail(text):
    raise ValueError(text)


@task
def leave():
    sys.exit(1)


@task(takes_context=True)
@retry_on(KeyError, OSError)
def flaky(context, failures):
    if context.attempt <= failures:
        raise ConnectionError(f"attempt {context.attempt}")
    return context.attempt


@task
def unstorable(kind):
    calls.append(kind)
    return {"object": object(), "large": "x" * (2 << 20)}[kind]


@task
def query_and_break():
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1")
    connection.connection.close()  # as after a restart of the database


@task
def connect():
    connection.ensure_connection()
    calls.append((connection.connection, connection.health_check_enabled))


@task
def wait_for_test():
    stop, go_on = calls
    stop.set()
    go_on.wait()


def plain():
    calls.append("plain")


misnamed = task(plain)
