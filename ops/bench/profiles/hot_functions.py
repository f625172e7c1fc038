"""`python -m ops.bench.profiles.hot_functions CASE`: shows which functions take the CPU time in a case of the
comparisons.

For the busiest process of each kind, it prints which threads have used its CPU time. The thread of Python code is
called "main", and "sockets" are those of ZeroMQ. Then come the functions in which Python code ran, found by py-spy:
`own` is the share of the samples in the function itself, `total` includes the functions that it calls. Calls into C
that release the interpreter's lock, such as sending and waiting, are not counted.

Needs py-spy, which is not installed with the other tools: pip install py-spy.
"""

import argparse
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

import psutil
from msgspec import Struct

from nokv.cli.common.output import table
from nokv.runtime.exit_codes import EXIT_FINE, EXIT_USAGE
from ops.bench.comparison.cases import Case, choose
from ops.bench.comparison.cpu_time import CLIENT, cpu_seconds
from ops.bench.comparison.options import argument
from ops.bench.comparison.rounds import Period
from ops.bench.systems.nokv_peer import NokvPeer, Version, parse_version

SAMPLES_PER_S: Final = 100
BEFORE_END_S: Final = 0.1
"""The threads are looked at this long before the clients end."""
GRACE_S: Final = 60.0


class Function(Struct, frozen=True):
    """The shares of one function in the samples of a process."""

    name: str
    own: float
    total: float


def hottest(stacks: Iterable[str], count: int) -> list[Function]:
    """The functions with the highest own share. `stacks` are lines "outer;inner 12" with a number of samples."""
    own: Counter[str] = Counter()
    total: Counter[str] = Counter()
    for line in stacks:
        stack, _, number = line.rpartition(" ")
        if not stack:
            continue  # the interpreter was between two functions
        functions = stack.split(";")
        own[functions[-1]] += int(number)
        for function in set(functions):
            total[function] += int(number)
    samples = max(1, own.total())
    return [Function(name, found / samples, total[name] / samples) for name, found in own.most_common(count)]


def thread_seconds(pid: int) -> dict[str, float]:
    """The CPU time of the threads of a process, in user and kernel mode, by their names."""
    found: dict[str, float] = defaultdict(float)
    for thread in psutil.Process(pid).threads():
        name = "main"
        if thread.id != pid:
            comm = Path(f"/proc/{pid}/task/{thread.id}/comm").read_text()
            name = "sockets" if comm.startswith("ZMQ") else "other threads"
        found[f"{name} user"] += thread.user_time
        found[f"{name} kernel"] += thread.system_time
    return found


class Profiler:
    """Profiles one process of each kind while a case is measured."""

    def __init__(self, processes: Mapping[str, Sequence[int]], folder: Path) -> None:
        self._processes = processes
        self._folder = folder
        self.threads: dict[str, dict[str, float]] = {}
        """The CPU time of the threads of each profiled process, by kind."""

    def watch(self, clients: Sequence[int], begin_s: float, end_s: float) -> None:
        """Profile from `begin_s` to `end_s` on the monotonic clock."""
        time.sleep(max(0.0, begin_s - time.monotonic()))
        busiest = {kind: max(pids, key=cpu_seconds) for kind, pids in {CLIENT: clients, **self._processes}.items()}
        began = {kind: thread_seconds(pid) for kind, pid in busiest.items()}
        profilers = []
        for kind, pid in busiest.items():
            command = ["py-spy", "record", "--pid", str(pid), "--gil", "--function", "--rate", str(SAMPLES_PER_S)]
            command += ["--duration", str(max(1, round(end_s - begin_s))), "--format", "raw"]
            command += ["--output", str(self._folder / kind)]
            profilers.append(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE))
        time.sleep(max(0.0, end_s - BEFORE_END_S - time.monotonic()))
        ended = {kind: thread_seconds(pid) for kind, pid in busiest.items()}
        self.threads = {
            kind: {name: seconds - began[kind].get(name, 0.0) for name, seconds in threads.items()}
            for kind, threads in ended.items()
        }
        for profiler in profilers:
            _, errors = profiler.communicate(timeout=GRACE_S)
            if profiler.returncode:
                print(errors.decode(errors="replace"), file=sys.stderr)

    def render(self, count: int) -> str:
        """A table for each kind of process."""
        parts = []
        for path in sorted(self._folder.iterdir()):
            threads = self.threads[path.name]
            total = sum(threads.values()) or 1.0
            shares = (f"{name} {seconds / total:.0%}" for name, seconds in threads.items())
            rows = [
                (f"{function.own:.1%}", f"{function.total:.1%}", function.name)
                for function in hottest(path.read_text().splitlines(), count)
            ]
            parts.append(f"{path.name}: {', '.join(shares)}\n{table(('own', 'total', 'function'), rows)}")
        return "\n\n".join(parts)


def main(arguments: Sequence[str] | None = None) -> int:
    """Profile a case. Exit code 2 if py-spy is missing."""
    parser = argparse.ArgumentParser(
        prog="python -m ops.bench.profiles.hot_functions",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("case", type=argument(one_case), metavar="CASE", help="as in ./run bench --compare versions")
    parser.add_argument("--version", type=argument(parse_version), metavar="PATH", default=Version("nokv"))
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--functions", type=int, default=10, help="of each kind of process")
    options = parser.parse_args(arguments)
    if shutil.which("py-spy") is None:
        print("error: py-spy is not on the PATH: pip install py-spy", file=sys.stderr)
        return EXIT_USAGE
    peer = NokvPeer(options.version)
    with tempfile.TemporaryDirectory(prefix=".bench-", dir=Path.cwd()) as data, tempfile.TemporaryDirectory() as found:
        try:
            processes = peer.start(options.case.layout, Path(data)).processes
            profiler = Profiler({kind: pids for kind, pids in processes.items() if kind != "supervisor"}, Path(found))
            result = peer.run(options.case, Period(options.seconds, warmup_s=1.0), seed=1, watch=profiler.watch)
        finally:
            peer.stop()
        print(f"{options.case.name}: {result.per_s:,.0f} per second while profiled\n")
        print(profiler.render(options.functions))
    return EXIT_FINE


def one_case(name: str) -> Case:
    """The case with this name.

    Raises:
        ValueError: there is none, or the name is a pattern of several.
    """
    found = choose([name])
    if len(found) > 1:
        raise ValueError(f"{name!r} matches {len(found)} cases: name a single case")
    return found[0]


if __name__ == "__main__":
    sys.exit(main())
