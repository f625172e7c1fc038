"""Real processes with `work` and `async_work` get real signals."""

import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

import nokv
from nokv.recipes import Queue
from nokv.testing.cluster import LocalCluster
from tests.processes.waiting import wait_until

pytestmark = pytest.mark.processes

THREADS = """
with nokv.Client(url) as db:
    work([Queue(db, prefix, nokv.Int()) for prefix in (b"empty:", b"q:")], handle)
"""
TASKS = """
async def main():
    async with nokv.AsyncClient(url) as db:
        queues = [AsyncQueue(db, prefix, nokv.Int()) for prefix in (b"empty:", b"q:")]
        await async_work(queues, lambda job: asyncio.to_thread(handle, job))
asyncio.run(main())
"""
FORK = """
with Sigterm():
    if not os.fork():
        signal.raise_signal(signal.SIGTERM)
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.wait()[1]))
"""
PROGRAM = """
import asyncio, os, signal, sys, nokv
from nokv.recipes import *
from nokv.recipes.jobs.sigterm import Sigterm
url = sys.argv[1]
signal.signal(signal.SIGINT, signal.default_int_handler)
def handle(job):
    print(job.value, flush=True)
    input()
%s
assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
"""


@pytest.fixture(scope="module")
def url():
    with LocalCluster(1, 1, regions=1) as cluster:
        yield cluster.url


@contextmanager
def started(code, url=""):
    command = [sys.executable, "-c", PROGRAM % code, url]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "number", "exit_code"),
    [(THREADS, signal.SIGTERM, 0), (TASKS, signal.SIGTERM, 0), (THREADS, signal.SIGINT, -signal.SIGINT)],
    ids=["threads", "tasks", "Ctrl+C"],
)
def test_after_a_signal_the_running_job_finishes_and_no_other_begins(url, code, number, exit_code):
    with nokv.Client(url) as db, started(code, url) as process:
        queue = Queue(db, b"q:", nokv.Int())
        wait_until(lambda: list(db.scan(prefix=b"q:")), "the worker to wait")
        queue.put_many([1, 2])
        assert process.stdout.readline() == "1\n"

        process.send_signal(number)
        wait_until(lambda: not list(db.scan(prefix=b"empty:")), "the worker to remove its ticket")

        assert process.communicate("\n", timeout=20)[0] == ""
        assert process.returncode == exit_code
        with queue.get(timeout=0) as job:
            assert (job.value, job.attempt) == (2, 1)
        assert list(db.scan()) == []


def test_sigterm_still_ends_the_child_of_a_fork():
    with started(FORK) as process:
        assert int(process.communicate(timeout=20)[0]) == -signal.SIGTERM
