"""Settings of Django for one test, with a store in memory."""

from collections.abc import Iterator
from importlib import import_module

import pytest
from asgiref.local import Local
from django.apps import apps
from django.conf import settings
from django.db import connections
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.test import override_settings
from django.utils.functional import empty

from nokv.testing import MemoryClient

BACKEND = "nokv.django.tasks.NokvBackend"


@pytest.fixture
def project(nokv_memory: MemoryClient) -> Iterator[None]:
    """Django has one configuration for each process, and other tests of the process make their own."""
    earlier = settings._wrapped
    settings._wrapped = empty
    settings.configure(SECRET_KEY="test", SESSION_ENGINE="nokv.django.sessions", NOKV={"CLIENT": nokv_memory})
    yield
    settings._wrapped = earlier


@pytest.fixture
def shop(project, tmp_path, monkeypatch):
    """The module with the tasks, in a project with two queues and two SQL databases."""
    databases = {name: {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / name} for name in ("default", "b")}
    monkeypatch.setitem(vars(connections), "settings", connections.configure_settings(databases))
    monkeypatch.setattr(connections, "_connections", Local(thread_critical=True))
    monkeypatch.setattr(apps, "ready", True)  # a process can load applications only once, and these tests need none
    with override_settings(TASKS={"default": {"BACKEND": BACKEND, "QUEUES": ["default", "bulk-mail"]}}):
        tasks = import_module("tests.django.shop_tasks")
        tasks.calls.clear()
        yield tasks
    connections.close_all()


@pytest.fixture
def signals():
    """The name of each signal of a task, with its result."""
    received = []
    names = {task_enqueued: "enqueued", task_started: "started", task_finished: "finished"}

    def receive(signal, task_result, **_):
        received.append((names[signal], task_result))

    for signal in names:
        signal.connect(receive)
    yield received
    for signal in names:
        signal.disconnect(receive)
