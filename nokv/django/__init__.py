"""NoKV in a Django project. Only this package imports Django, which the extra `nokv[django]` installs.

    connection.py   the client that all parts share, made from the setting NOKV
    sessions.py     the session engine
    tasks.py        the back end for `django.tasks`, which stores each task as a job of a queue
    results.py      how a task is stored, and how its job becomes a `TaskResult`
    worker.py       runs tasks; management/ has its command

docs/django.md is the guide.
"""

from nokv.django.connection import shared_client

__all__ = ["shared_client"]
