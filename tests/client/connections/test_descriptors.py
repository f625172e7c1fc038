"""A client names the lack of file descriptors as the cause of a failure, and works again with free descriptors."""

import subprocess
import sys

from tests.client.fakes.fake_nodes import FakeNodes

PROGRAM = """
import asyncio, os, resource, sys, threading
import nokv

def attempt(call):
    try:
        call()
    except nokv.NokvError as error:
        print(error)

def short_of_descriptors(free, call):
    held = []
    try:
        while True:
            held.append(os.open(os.devnull, os.O_RDONLY))
    except OSError:
        for _ in range(free):
            os.close(held.pop())
    thread = threading.Thread(target=attempt, args=(call,))  # each thread has its own connections
    thread.start()
    thread.join()
    for descriptor in held:
        os.close(descriptor)

db = nokv.Client(sys.argv[1], connect_timeout=30)
other = nokv.AsyncClient(sys.argv[1], connect_timeout=0.2)
loop = asyncio.new_event_loop()
resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))

def get():
    with nokv.deadline(0.2):
        db.get(b"a")

short_of_descriptors(8, get)  # too few for libzmq's threads
db.put(b"a", b"1")
short_of_descriptors(0, get)
short_of_descriptors(3, get)  # enough for all but the TCP socket
short_of_descriptors(0, lambda: loop.run_until_complete(other.get(b"a")))
"""


def test_the_lack_of_descriptors_is_named(nodes: FakeNodes) -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM, nodes.url], capture_output=True, text=True, check=False)
    errors = done.stdout.splitlines()
    assert (done.returncode, len(errors)) == (0, 4), done.stderr
    assert all("ulimit -n" in error and "leader" not in error for error in errors), errors
