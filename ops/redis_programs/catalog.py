"""The programs, with their libraries and commands. Workers are started by the command lines of their libraries."""

from typing import Final

from msgspec import Struct

from ops.redis_programs.libraries import Libraries

PYTHON: Final = Libraries(
    "python",
    "pip",
    "redis celery[redis] rq huey dramatiq limits slowapi fastapi httpx channels channels-redis django django-redis "
    "flask-caching flask-session cachelib",
)
ARQ: Final = Libraries("arq", "pip", "arq")
"""arq needs an older redis-py than users of the other libraries get."""
RECONNECTING_CELERY: Final = Libraries("celery", "pip", "celery[redis]!=5.7.0")
"""A worker of Celery 5.7.0 can crash if its broker closes while it has unacknowledged tasks, also with Redis."""
NODE: Final = Libraries("node", "npm", "bullmq ioredis redis connect-redis express-session")


class Program(Struct, frozen=True):
    """A client and, for a job queue, a worker. In their commands, {programs} is a directory and {url} the database."""

    libraries: Libraries
    client: str
    worker: str = ""


PROGRAMS: Final = {
    "celery": Program(PYTHON, "python -m celery_jobs", "python -m celery -A celery_jobs worker --concurrency 2"),
    "celery-acks-late": Program(
        RECONNECTING_CELERY,
        "python -m celery_acks_late",
        "python -m celery -A celery_acks_late worker --concurrency 4 --without-mingle",
    ),
    "rq": Program(PYTHON, "python -m rq_jobs", "python -m rq.cli worker --with-scheduler --url {url}"),
    "huey": Program(PYTHON, "python -m huey_jobs", "python -m huey.bin.huey_consumer huey_jobs.huey"),
    "arq": Program(ARQ, "python -m arq_jobs", "python -m arq arq_jobs.WorkerSettings"),
    "dramatiq": Program(PYTHON, "python -m dramatiq_jobs", "python -m dramatiq dramatiq_jobs --processes 1"),
    "channels": Program(PYTHON, "python -m channel_layers core send", "python -m channel_layers core receive"),
    "channels-pubsub": Program(
        PYTHON, "python -m channel_layers pubsub send", "python -m channel_layers pubsub receive"
    ),
    "limits": Program(PYTHON, "python -m limits_strategies"),
    "slowapi": Program(PYTHON, "python -m slowapi_site"),
    "redis-py": Program(PYTHON, "python -m redis_py_calls"),
    "django": Program(PYTHON, "python -m django_caches"),
    "flask": Program(PYTHON, "python -m flask_site"),
    "bullmq": Program(NODE, "node {programs}/bullmq_jobs.js", "node {programs}/bullmq_jobs.js worker"),
    "ioredis": Program(NODE, "node {programs}/ioredis_calls.js"),
    "node-redis": Program(NODE, "node {programs}/node_redis_calls.js"),
}
OUTAGE_QUERIES: Final = dict.fromkeys(("huey", "dramatiq"), "?socket_timeout=60")
"""Additions to the URL for an outage that is longer than an election. By default these workers give up after 5 s, and
never get a job that the gateway has taken for them."""
