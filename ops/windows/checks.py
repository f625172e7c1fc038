"""Uses the installed client as the manual describes it. The checks need only NoKV and this checkout, so they run under
Wine, on a real Windows and on a Mac:

    python ops/windows/checks.py URL [CHECK...]

The cluster at URL must be empty, and the checks leave data in it. The check `uvicorn` needs that package. Each check
runs in a process of its own, and prints one line. The exit code is 1 if a check has failed.
"""

import argparse
import asyncio
import ctypes
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple
from urllib.request import ProxyHandler, build_opener

import click

import nokv
from nokv.cli.data import data
from nokv.recipes import AsyncJob, AsyncQueue, Job, Queue, async_work, work
from nokv.testing import AsyncMemoryClient, MemoryClient

HERE: Final = Path(__file__).resolve().parent
README_URL: Final = "nokv://127.0.0.1:6658"
CHECK_S_MAX: Final = 600
CALL_S_MAX: Final = 120
"""Only a check or a call that hangs reaches these limits."""
LARGE_VALUE: Final = bytes(range(256)) * 4000


# ---- programs -------------------------------------------------------------------------------------------------------


def readme() -> None:
    """The first example of the README."""
    example = (HERE.parents[1] / "README.md").read_text(encoding="utf-8").split("```python\n")[1].split("```")[0]
    assert README_URL in example
    program = example.replace(README_URL, os.environ["NOKV_URL"])
    subprocess.run([sys.executable, "-c", program], cwd=HERE, check=True, timeout=CALL_S_MAX)


def unreachable() -> None:
    """Both clients open their sockets, and give up on a port without a node."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"nokv://127.0.0.1:{closed.getsockname()[1]}?connect_timeout=1s&timeout={CALL_S_MAX}s"

        async def get_asynchronously() -> None:
            async with nokv.AsyncClient(url) as db:
                await db.get(b"k")

        def get() -> None:
            with nokv.Client(url) as db:
                db.get(b"k")

        for call in (get, lambda: asyncio.run(get_asynchronously())):
            with suppress(nokv.ConnectError):
                call()
                raise AssertionError("a call without a node has succeeded")


def blocking() -> None:
    """Calls of several threads, each of which has its own connections."""
    with nokv.Client() as db, ThreadPoolExecutor(4) as threads:
        _use(db)
        list(threads.map(lambda _: db.add(b"blocking:count"), range(40)))
        assert db.add(b"blocking:count") == 41


def _use(db: nokv.Client) -> None:
    db.put_many({b"blocking:a": b"1", b"blocking:b": LARGE_VALUE})
    db.run(lambda tx: tx.put(b"blocking:a", tx.get(b"blocking:a", b"") + b"2"))
    assert [value for _key, value in db.scan(b"blocking:a", b"blocking:c")] == [b"12", LARGE_VALUE]


def asynchronous() -> None:
    """Concurrent calls in the default event loop, with a client that continues in a second loop."""
    db = nokv.AsyncClient()
    asyncio.run(_use_async(db))

    async def finish() -> None:
        async with db:
            assert await db.get(b"large") == LARGE_VALUE

    asyncio.run(finish())


async def _use_async(db: nokv.AsyncClient) -> None:
    await asyncio.gather(*(db.put(b"async:%d" % number, b"") for number in range(100)))
    assert len([key async for key, _value in db.scan(prefix=b"async:")]) == 100
    async with db.begin() as tx:
        await tx.put(b"large", LARGE_VALUE)


def watch() -> None:
    """A watch of each client."""
    with nokv.Client() as db, db.watch(prefix=b"watch:") as changes:
        db.put(b"watch:a", b"1")
        assert next(iter(changes)).key == b"watch:a"

    async def main() -> None:
        async with nokv.AsyncClient() as db, db.watch(prefix=b"watch:") as changes:
            await db.put(b"watch:b", b"1")
            assert (await anext(aiter(changes))).key == b"watch:b"

    asyncio.run(main())


def jobs() -> None:
    """A worker of each client, and a schedule in a time zone."""
    done: list[int] = []
    with nokv.Client() as db:
        queue = Queue(db, b"jobs:", value=nokv.Json(int))
        queue.put_many(range(10))
        work(queue, lambda job: done.append(job.value), concurrency=4, until_idle=True)
        queue.put_many(range(10, 20))
        Queue(db, b"yearly:", value=nokv.Json(int)).schedule("new year", 0, cron="@yearly", zone="Europe/Oslo")

    async def handle(job: AsyncJob[int]) -> None:
        done.append(job.value)

    async def main() -> None:
        async with nokv.AsyncClient() as db:
            await async_work(AsyncQueue(db, b"jobs:", value=nokv.Json(int)), handle, concurrency=4, until_idle=True)

    asyncio.run(main())
    assert sorted(done) == list(range(20))


def memory() -> None:
    """The in-memory store with both clients."""
    with MemoryClient() as db:
        _use(db)

    async def main() -> None:
        async with AsyncMemoryClient() as db:
            await _use_async(db)

    asyncio.run(main())


def uvicorn() -> None:
    """`uvicorn app:app`, which chooses the event loop."""
    command = [_script("uvicorn"), "app:app", "--port", "0", "--no-access-log"]
    with subprocess.Popen(command, cwd=HERE, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert server.stderr is not None
            address = next(found[0] for line in server.stderr if (found := re.search(r"http://[\d.:]+", line)))
            for visits in range(1, 4):
                with build_opener(ProxyHandler({})).open(address, timeout=CALL_S_MAX) as response:
                    count, loop = response.read().decode().split()
                assert int(count) == visits, count
                assert loop == "ProactorEventLoop" or sys.platform != "win32", loop
        finally:
            server.terminate()


def _script(name: str) -> str:
    """The path of a command that pip has installed for this Python."""
    path = shutil.which(name, path=sysconfig.get_path("scripts"))
    assert path is not None, f"{name} is not installed"
    return path


# ---- commands -------------------------------------------------------------------------------------------------------


class Step(NamedTuple):
    """The arguments of `nokv`, and a text that the command must print."""

    line: str
    printed: str = ""
    codes: tuple[int, ...] = (0,)


STEPS: Final = (
    Step("--help", "Commands"),
    Step("put cli:a grüß"),
    Step("get cli:a", "gr"),
    Step("scan --prefix cli:", "cli:a"),
    Step("watch cli: --since {began} --limit 1", "cli:a"),
    Step("export --prefix cli:", "grüß"),
    Step("export keys.csv.gz --prefix cli:"),
    Step("export keys.csv.gz --prefix cli:"),  # replaces the file
    Step("del cli:a"),
    Step("get cli:a", "not found", (3,)),
    Step("import keys.csv.gz"),
    Step(f"get --hex {b'cli:a'.hex()}", "grüß".encode().hex()),
    Step("table put users.json --app app:users"),
    Step("table list", "users"),
    Step("table show users", "name"),
    Step("table get users 1", "Ada"),
    Step("table find users name Ada", "Ada"),
    Step("table check", "users"),
    Step("table export users users.csv --app app:users", "1 record"),
    Step("table import users.csv --app app:users --dry-run", "1 unchanged"),
    Step("table delete 1 --app app:users"),
    Step("table drop users --yes", "dropped"),
    Step("queue show {queue}", "dead"),
    Step("queue list {queue}", "later"),
    Step("queue job {queue} 0123", "is unknown", (3,)),
    Step("queue keys {queue}", "reminder"),
    Step("queue schedules {queue}", "Europe/Oslo"),
    Step("queue dead {queue}", "declined"),
    Step("queue metrics {queue}", "nokv_queue_up|needs the package prometheus-client", (0, 2)),
    Step("queue retry {queue}"),
    Step("queue requeue {queue} --all"),
    Step("queue discard {queue} --all"),
    Step("queue cancel {queue} reminder"),
)

Run = Callable[[list[str], str], tuple[int, str]]
"""Runs a command in a directory. Returns its exit code and its output."""


def commands() -> None:
    """Every command of `nokv`, with its output in a pipe."""
    _run_steps(_in_pipe, "queue:pipe:")


def terminal() -> None:
    """Every command of `nokv`, in a terminal."""
    _run_steps(_in_terminal, "queue:terminal:")


def _run_steps(run: Run, queue: str) -> None:
    missing = [name for name in _names(data) if not any(f"{step.line} ".startswith(name) for step in STEPS)]
    assert not missing, f"STEPS lacks these commands: {missing}"
    began = _prepare(queue)

    faults = []
    with tempfile.TemporaryDirectory() as directory:
        shutil.copy(HERE / "app.py", directory)
        Path(directory, "users.json").write_text('{"id": 1, "name": "Ada"}\n')
        for step in STEPS:
            code, output = run([_script("nokv"), *shlex.split(step.line.format(queue=queue, began=began))], directory)
            if code not in step.codes or not re.search(step.printed, output) or "Traceback" in output:
                faults.append(f"nokv {step.line} has ended with {code}:\n{output}")
    assert not faults, "\n".join(faults)


def _names(command: click.Command, prefix: str = "") -> Iterator[str]:
    """The names of all subcommands, each followed by a space."""
    if not isinstance(command, click.Group):
        yield prefix
        return
    for name, subcommand in command.commands.items():
        yield from _names(subcommand, f"{prefix}{name} ")


def _prepare(prefix: str) -> int:
    """Create the table, and a queue with a dead job, a timer and a schedule. Returns a timestamp."""

    def decline(job: Job[str]) -> None:
        job.fail("declined")

    subprocess.run([sys.executable, HERE / "app.py"], check=True, timeout=CALL_S_MAX)
    with nokv.Client() as db:
        queue = Queue(db, prefix.encode(), value=nokv.Utf8())
        queue.put("bill")
        work(queue, decline, until_idle=True)
        queue.put("later", delay=3600, key="reminder")
        queue.schedule("new year", "greet", cron="@yearly", zone="Europe/Oslo")
        return db.now()


def _in_pipe(command: list[str], directory: str) -> tuple[int, str]:
    done = subprocess.run(command, cwd=directory, input=b"", capture_output=True, check=False, timeout=CALL_S_MAX)
    return done.returncode, (done.stdout + done.stderr).decode(errors="replace")


if sys.platform == "win32":

    def _in_terminal(command: list[str], directory: str) -> tuple[int, str]:
        """Use the hidden console of this process, and read the output from its screen."""
        import msvcrt

        keyboard = os.open("CONIN$", os.O_RDWR)
        screen = os.open("CONOUT$", os.O_RDWR)
        try:
            handle = ctypes.c_void_p(msvcrt.get_osfhandle(screen))
            columns, rows = os.get_terminal_size(screen)
            cells = columns * rows
            count = ctypes.byref(ctypes.c_ulong())
            kernel = ctypes.windll.kernel32
            kernel.FillConsoleOutputCharacterW(handle, ord(" "), cells, 0, count)
            kernel.SetConsoleCursorPosition(handle, 0)

            code = subprocess.call(
                command, cwd=directory, stdin=keyboard, stdout=screen, stderr=screen, timeout=CALL_S_MAX
            )

            text = ctypes.create_unicode_buffer(cells + 1)
            kernel.ReadConsoleOutputCharacterW(handle, text, cells, 0, count)
            return code, re.sub(" {2,}", "  ", text.value)
        finally:
            os.close(keyboard)
            os.close(screen)

else:

    def _in_terminal(command: list[str], directory: str) -> tuple[int, str]:
        """Use a new pseudoterminal."""
        ours, theirs = os.openpty()
        environment = {**os.environ, "TERM": "xterm"}
        with subprocess.Popen(
            command, cwd=directory, env=environment, stdin=theirs, stdout=theirs, stderr=theirs
        ) as process:
            os.close(theirs)
            output = b""
            with suppress(OSError):  # Linux reports the end as an error
                while chunk := os.read(ours, 4096):
                    output += chunk
        os.close(ours)
        return process.returncode, output.decode(errors="replace")


# ---- running --------------------------------------------------------------------------------------------------------

CHECKS: Final = {
    check.__name__: check
    for check in (readme, unreachable, blocking, asynchronous, watch, jobs, memory, commands, terminal, uvicorn)
}


def passes(url: str, name: str) -> bool:
    """Run a check in a new process, and print its result. So a check also fails if its process cannot end cleanly."""
    began = time.monotonic()
    try:
        done = subprocess.run(
            [sys.executable, __file__, "--here", url, name],
            input=b"",
            capture_output=True,
            check=False,
            timeout=CHECK_S_MAX,
            creationflags=getattr(subprocess, "CREATE_NO_WINDOW", 0),
        )
    except subprocess.TimeoutExpired:
        print(f"FAILED {name}: no end after {CHECK_S_MAX} s", flush=True)
        return False
    print(f"{'FAILED' if done.returncode else 'ok    '} {name} ({time.monotonic() - began:.0f} s)", flush=True)
    if done.returncode:
        print((done.stdout + done.stderr).decode("ascii", "backslashreplace").replace("\r", ""), flush=True)
    return done.returncode == 0


def main() -> int:
    """Run the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("url", metavar="URL")
    parser.add_argument("names", nargs="*", metavar="CHECK", help=f"[default: {' '.join(CHECKS)}]")
    parser.add_argument("--here", action="store_true", help="run the checks in this process")
    options = parser.parse_args()
    names = options.names or list(CHECKS)
    if unknown := set(names) - CHECKS.keys():
        parser.error(f"there is no check {min(unknown)!r}")

    if not options.here:
        results = [passes(options.url, name) for name in names]
        return 0 if all(results) else 1
    os.environ["NOKV_URL"] = options.url
    for name in names:
        CHECKS[name]()
    return 0


if __name__ == "__main__":
    sys.exit(main())
