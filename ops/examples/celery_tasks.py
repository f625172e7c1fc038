"""Celery with NoKV as its broker and result backend: python ops/examples/celery_tasks.py [REDIS_URL]

It needs `pip install 'celery[redis]' 'nokv[redis]'` and a gateway, such as `nokv-node start --redis 127.0.0.1:6380`.
The program submits tasks, starts a worker, and prints the results. Only the URL differs from a program for Redis.
"""

import subprocess
import sys
from pathlib import Path

from celery import Celery, chord

URL = "redis://127.0.0.1:6380/0"
LINES = ("a task is on disk", "before its call returns", "and survives the loss of a node")

app = Celery("celery_tasks", broker=URL, backend=URL)
app.conf.task_acks_late = True  # a task also survives the loss of its worker, and then runs again


@app.task(name="count_words")
def count_words(line: str) -> int:
    """The number of words in a line."""
    return len(line.split())


@app.task(name="total")
def total(counts: list[int]) -> int:
    """The sum of the results of other tasks."""
    return sum(counts)


def main(url: str) -> None:
    """Run the example on the gateway at `url`."""
    app.conf.update(broker_url=url, result_backend=url)
    first_line = count_words.delay(LINES[0])
    all_lines = chord(count_words.s(line) for line in LINES)(total.s())

    celery = [sys.executable, "-m", "celery", "--quiet", "-A", "celery_tasks", "--broker", url, "--result-backend", url]
    with subprocess.Popen([*celery, "worker", "--concurrency", "2"], cwd=Path(__file__).parent) as worker:
        try:
            print(f"words in the first line: {first_line.get(timeout=90)}")
            print(f"words in all lines: {all_lines.get(timeout=90)}")
        finally:
            worker.terminate()


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else URL)
