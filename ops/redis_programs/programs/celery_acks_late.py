"""Celery with late acknowledgements, at full speed, so that every interruption meets a worker that takes tasks.

The client sends 200 tasks, and 180 more after each interruption: 2,000 with ten interruptions.
"""

import time
from pathlib import Path

import journal
from celery import Celery
from kombu.exceptions import OperationalError

FIRST_TASKS = 200
LATER_TASKS = 180

app = Celery("celery_acks_late", broker=journal.URL)
app.conf.task_acks_late = True
# A worker that loses its connection drops its reserved tasks. By default they return to the queue after an hour.
app.conf.broker_transport_options = {"visibility_timeout": 5, "unacked_mutex_expire": 5, "unacked_restore_throttle": 1}
if journal.URL.startswith("sentinel:"):
    app.conf.update(result_backend=journal.URL, result_backend_always_retry=True)
    app.conf.result_backend_transport_options = {"master_name": "mymaster"}
    app.conf.broker_transport_options["master_name"] = "mymaster"
square = app.task(name="square")(journal.execute)


def enqueue(number: int) -> bool:
    try:
        square.delay(number)
    except OperationalError as error:
        journal.record("errors", f"task {number}: {error}")
        return False
    journal.record("acknowledged", number)
    return True


def allowed() -> int:
    path = Path("../interruptions")
    return FIRST_TASKS + LATER_TASKS * (path.stat().st_size if path.exists() else 0)


if __name__ == "__main__":
    sent = 0
    while sent < allowed() or not Path("../stop").exists():
        if sent < allowed() and enqueue(sent + 1):
            sent += 1
        else:
            time.sleep(journal.PAUSE_S)
    if app.conf.result_backend:
        assert square.delay(sent + 1).get() == (sent + 1) ** 2
