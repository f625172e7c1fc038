"""The command `manage.py nokv_worker`."""

import logging
import os
import sys
from argparse import ArgumentParser
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError
from django.tasks import DEFAULT_TASK_BACKEND_ALIAS, task_backends
from django.tasks.exceptions import InvalidTask

from nokv.client.errors import NokvError
from nokv.django.tasks import NokvBackend
from nokv.django.worker import TaskWorker


class Command(BaseCommand):
    """Parses the options for a `TaskWorker`."""

    help = "Runs the tasks that are stored in NoKV, until SIGTERM or Ctrl+C."
    _worker: TaskWorker | None = None

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declare the options."""
        option = parser.add_argument
        option("--queue", action="append", metavar="NAME", help="A queue to serve; repeat it. Default: all QUEUES.")
        option("--concurrency", type=int, default=1, metavar="N", help="The number of threads for tasks. Default: 1.")
        option("--grace", type=float, default=25.0, metavar="S", help="Seconds for tasks after a stop. Default: 25.")
        option("--until-idle", action="store_true", help="Return as soon as no task is due or runs here.")
        option("--backend", default=DEFAULT_TASK_BACKEND_ALIAS, metavar="ALIAS", help="The entry of TASKS.")

    def run_from_argv(self, argv: list[str]) -> None:
        """Run the command, and end the process if tasks have outlasted the grace period."""
        super().run_from_argv(argv)
        if self._worker is not None and self._worker.has_running_tasks:
            logging.shutdown()
            sys.stdout.flush()
            os._exit(0)  # an ordinary exit would wait for the threads of executors, in which `async def` tasks run

    def handle(self, **options: Any) -> None:
        """Run the worker."""
        backend = _backend_of(options["backend"])
        given = options["queue"]
        names = [given] if isinstance(given, str) else given or sorted(backend.queues)  # `call_command` may pass a str
        if not names:
            raise CommandError(f"QUEUES of TASKS[{backend.alias!r}] is empty: name the queues with --queue")

        arguments = {name: options[name] for name in ("concurrency", "grace", "until_idle")}
        try:
            self._worker = TaskWorker(backend, names)
            if options["verbosity"]:
                self.stdout.write(f"Running tasks of {', '.join(names)}, {options['concurrency']} at a time")
                self.stdout.flush()
            with self._printed_log(options["verbosity"]), suppress(KeyboardInterrupt):
                self._worker.run(**arguments)
        except (InvalidTask, NokvError) as error:
            raise CommandError(error) from error

    @contextmanager
    def _printed_log(self, verbosity: int) -> Iterator[None]:
        """Print Django's log of tasks. Its default LOGGING does that only with DEBUG."""
        logger = logging.getLogger("django.tasks")
        handler = logging.StreamHandler(self.stderr)
        handler.setLevel(logging.INFO if verbosity else logging.ERROR)
        if not settings.DEBUG and not settings.LOGGING:
            logger.addHandler(handler)
        try:
            yield
        finally:
            logger.removeHandler(handler)


def _backend_of(alias: str) -> NokvBackend:
    if alias not in task_backends:
        raise CommandError(f"TASKS has no entry {alias!r}: {', '.join(task_backends)}")
    backend = task_backends[alias]
    if not isinstance(backend, NokvBackend):
        raise CommandError(
            f'TASKS[{alias!r}] has the BACKEND {type(backend).__name__}: use "nokv.django.tasks.NokvBackend"'
        )
    return backend
