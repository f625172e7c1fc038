"""A Django project with background tasks, for the comparison of task queues and the cluster test `django-tasks`.

The URL of a server selects the task queue: NoKV, django-tasks-db on PostgreSQL, or Celery on Redis. Django's settings
are global, so a process can use only one server.
"""

import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import django
from msgspec import Struct

ROOT: Final = Path(__file__).parents[2]


class Project(Struct, frozen=True):
    """The project with its tasks on the server at `url`. `options` are the OPTIONS of NoKV's back end."""

    url: str
    options: Mapping[str, float] = {}

    def set_up(self) -> None:
        """Configure Django in this process. The modules with tasks can be imported afterwards."""
        os.environ.update(self._variables())
        django.setup()

    def start(self, arguments: Sequence[str], log_path: Path) -> subprocess.Popen[bytes]:
        """Start `python -m` with these arguments, and append its output to a file."""
        with log_path.open("ab") as log:
            command = [sys.executable, "-m", *arguments]
            return subprocess.Popen(command, cwd=ROOT, env=os.environ | self._variables(), stdout=log, stderr=log)

    def _variables(self) -> dict[str, str]:
        return {
            "DJANGO_SETTINGS_MODULE": "ops.django_project.settings",
            "TASKS_URL": self.url,
            "TASKS_OPTIONS": json.dumps(self.options),
        }
