"""The settings for each task queue. All queues store results, and acknowledge a task only after it has run."""

import json
import os
from urllib.parse import urlsplit

SECRET_KEY = "the project serves no requests"
USE_I18N = False

_url = os.environ["TASKS_URL"]

match _url.partition(":")[0]:
    case "nokv":
        INSTALLED_APPS = ["nokv.django"]
        NOKV = {"URL": _url}
        _options = json.loads(os.environ["TASKS_OPTIONS"])
        TASKS = {"default": {"BACKEND": "nokv.django.tasks.NokvBackend", "OPTIONS": _options}}
    case "postgresql":
        INSTALLED_APPS = ["django_tasks_db"]
        _parts = urlsplit(_url)
        DATABASES = {
            "default": {
                "ENGINE": "django.db.backends.postgresql",
                "HOST": _parts.hostname,
                "PORT": _parts.port,
                "USER": _parts.username,
                "NAME": _parts.path.removeprefix("/"),
                "CONN_MAX_AGE": None,  # by default, a worker connects again for each task
            }
        }
        TASKS = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}}
    case "redis":
        CELERY_BROKER_URL = _url
        CELERY_RESULT_BACKEND = _url
        CELERY_TASK_ACKS_LATE = True
        CELERY_WORKER_PREFETCH_MULTIPLIER = 16  # the tasks are short
    case _:
        raise ValueError(f"TASKS_URL is {_url!r}: use a URL of NoKV, PostgreSQL or Redis")
