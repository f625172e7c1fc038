"""Celery as broker and result backend: tasks, countdowns, a chord and remote control."""

import journal
from celery import Celery, chord
from celery.result import AsyncResult

app = Celery("celery_jobs", broker=journal.URL, backend=journal.URL)
square = app.task(name="square")(journal.execute)


@app.task(name="total")
def total(numbers: list[int]) -> int:
    return sum(numbers)


def enqueue(number: int) -> AsyncResult:
    return square.apply_async((number,), countdown=journal.DELAY_S if journal.is_delayed(number) else None)


if __name__ == "__main__":
    for number, result in journal.repeat(enqueue).items():
        assert result.get() == number * number
    assert chord([total.s([1, 2]), total.s([3, 4])])(total.s()).get() == 10
    assert app.control.ping(timeout=30, limit=1)
