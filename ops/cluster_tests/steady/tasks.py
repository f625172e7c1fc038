"""The Celery application. Its worker and its caller get the gateway's URL when they start."""

from celery import Celery

app = Celery("steady")
app.conf.update(task_acks_late=True, result_expires=60)  # results must expire, or the data would grow


@app.task(name="square")
def square(number: int) -> int:
    """A result that the caller can check."""
    return number * number
