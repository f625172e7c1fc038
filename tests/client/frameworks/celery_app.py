"""A Celery program. The worker imports it and then forks its processes, so each connects by itself.

The folder of the broker comes from $BROKER_FOLDER.
"""

import os

from celery import Celery

import nokv

db = nokv.Client()  # the node of $NOKV_URL
db.put(b"celery:started", b"1")

FOLDER = os.environ["BROKER_FOLDER"]
app = Celery("nokv_example", broker="filesystem://")
app.conf.broker_transport_options = {
    "data_folder_in": FOLDER,
    "data_folder_out": FOLDER,
    "control_folder": f"{FOLDER}/control",
}


@app.task(name="count")  # type: ignore[untyped-decorator]
def count() -> None:
    """Count the tasks of each worker process."""
    db.add(b"celery:worker:%d" % os.getpid())
    db.add(b"celery:tasks")
