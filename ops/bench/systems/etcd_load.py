"""Load generators for etcd: Python clients, its own `benchmark`, and `wrk`.

The Python clients are those that NoKV is measured with, with another client library. `benchmark` comes from etcd's
repository and uses gRPC (build_etcd builds it). `wrk` replaces a missing `benchmark`. It uses the HTTP gateway of etcd:
this takes hardly any CPU time from the nodes, but the gateway takes some of etcd's.
"""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from importlib import metadata, util
from pathlib import Path
from typing import Final, Protocol

from nokv.testing.lost_writes.writers import key_of
from ops.bench.comparison.cases import Case, Layout
from ops.bench.comparison.cpu_time import CpuTime
from ops.bench.comparison.rounds import Load, MissingError, Period
from ops.bench.systems import python_clients
from ops.bench.systems.etcd_cluster import in_base64, post

KINDS: Final = ("python", "generator")
"""The kinds of load: Python clients, and a load generator in a compiled language."""
CLIENT: Final = "aetcd"
BUILD: Final = "run ops/bench/build_etcd DIRECTORY, and put DIRECTORY on the PATH"
KEY_BYTES: Final = 16
"""The mean length of the keys that NoKV gets."""
READ_KEY: Final = "benchmark"
"""The key that `benchmark` reads: always the same."""
FIRST_COUNT: Final = 500
"""Requests of the first run, which finds out how many fit into the wanted time."""
GRACE_S: Final = 60.0
FILL_BATCH: Final = 100
"""Keys in one transaction that fills the store. etcd allows 128 operations."""
THREADS: Final = 1
"""Threads of wrk. One is far from busy at the rates that three nodes reach on two cores."""

LUA: Final = """
local keys = {}
local value = "@VALUE@"
local at = 0
function setup(thread) thread:set("seed", @SEED@) end
function init(args)
  math.randomseed(seed)
  for line in io.lines("@KEYS@") do keys[#keys + 1] = line end
end
function request()
  local key = keys[math.random(#keys)]
  return wrk.format("POST", "@PATH@", {["Content-Type"] = "application/json"}, string.format('@BODY@', key))
end
function done(summary, latency, requests)
  io.write(string.format(
    'RESULT {"count": %d, "seconds": %f, "status": %d, "socket": %d, "p50": %f, "p90": %f, "p99": %f, "max": %f}\\n',
    summary.requests, summary.duration / 1e6, summary.errors.status,
    summary.errors.connect + summary.errors.read + summary.errors.write + summary.errors.timeout,
    latency:percentile(50) / 1e3, latency:percentile(90) / 1e3, latency:percentile(99) / 1e3, latency.max / 1e3))
end
"""


class Generator(Protocol):
    """A program that sends requests to etcd."""

    @property
    def name(self) -> str:
        """How results call it."""
        ...

    def prepare(self, url: str, folder: Path, layout: Layout) -> None:
        """Write what the requests need: keys to the cluster, files to `folder`."""
        ...

    def run(self, url: str, case: Case, period: Period, seed: int, meter: CpuTime) -> Load:
        """Send requests in a closed loop, and let `meter` measure the time after the warm-up."""
        ...

    def stop(self) -> None:
        """End the processes that stay between two runs."""
        ...


def find_generator(kind: str) -> Generator:
    """The generator of one of KINDS.

    Raises:
        MissingError: etcd or the generator is not installed.
    """
    if shutil.which("etcd") is None:
        raise MissingError(f"etcd is not on the PATH: {BUILD}")
    if kind == "python":
        if util.find_spec(CLIENT) is None:
            raise MissingError(f"etcd's Python client is missing: run {sys.executable} -m pip install -e '.[bench]'")
        return PythonClients()
    if shutil.which("benchmark") is not None:
        return Benchmark()
    if shutil.which("wrk") is not None:
        return Wrk()
    raise MissingError(f"etcd's load generator is not on the PATH: {BUILD}")


def fill(url: str, layout: Layout) -> None:
    """Write every key once."""
    value = in_base64(bytes(layout.value_bytes))
    for begin in range(0, layout.keys, FILL_BATCH):
        puts = [
            {"requestPut": {"key": in_base64(key_of(number)), "value": value}}
            for number in range(begin, min(begin + FILL_BATCH, layout.keys))
        ]
        post(url, "/v3/kv/txn", {"success": puts})


def run_twice(program: Callable[[float], Load], period: Period, meter: CpuTime) -> Load:
    """Run a program for the seconds of the warm-up, and again for those of the measurement."""
    if period.warmup_s:
        program(period.warmup_s)
    with meter.around_children():
        return program(period.seconds)


class PythonClients:
    """Python processes with a gRPC client."""

    def __init__(self) -> None:
        self._clients = python_clients.Launcher()

    @property
    def name(self) -> str:
        """The libraries with their versions."""
        return " with ".join(f"{name} {metadata.version(name)}" for name in (CLIENT, "grpcio"))

    def prepare(self, url: str, folder: Path, layout: Layout) -> None:
        """Write every key once."""
        fill(url, layout)

    def run(self, url: str, case: Case, period: Period, seed: int, meter: CpuTime) -> Load:
        """Send requests in a closed loop."""
        spec = python_clients.Spec("ops.bench.calls.etcd_pairs", url, case, period, seed)
        return self._clients.run(spec, meter.watch)

    def stop(self) -> None:
        """End the program that forks the clients."""
        self._clients.stop()


class Benchmark:
    """etcd's own load generator. It sends a number of requests: how many is estimated from its last run."""

    name = "benchmark of etcd, gRPC"

    def __init__(self) -> None:
        self._rates: dict[str, float] = {}  # by case

    def prepare(self, url: str, folder: Path, layout: Layout) -> None:
        """Write the key that is read."""
        post(url, "/v3/kv/put", {"key": in_base64(READ_KEY.encode()), "value": in_base64(bytes(layout.value_bytes))})

    def run(self, url: str, case: Case, period: Period, seed: int, meter: CpuTime) -> Load:
        """Send requests in a closed loop."""
        if case.name not in self._rates:
            self._rates[case.name] = self._run(url, case, FIRST_COUNT).per_s
        return run_twice(lambda seconds: self._run_for(url, case, seconds), period, meter)

    def stop(self) -> None:
        """No process stays after a run."""

    def _run_for(self, url: str, case: Case, seconds: float) -> Load:
        load = self._run(url, case, max(1, round(self._rates[case.name] * seconds)))
        self._rates[case.name] = load.per_s
        return load

    def _run(self, url: str, case: Case, count: int) -> Load:
        if case.workload == "get":
            request = ["range", READ_KEY]
        else:
            sizes = {"key-size": KEY_BYTES, "val-size": case.layout.value_bytes, "key-space-size": case.layout.keys}
            request = ["put", *(f"--{name}={value}" for name, value in sizes.items())]
        totals = [f"--conns={case.processes}", f"--clients={case.in_flight}", f"--total={count}"]
        command = ["benchmark", f"--endpoints={url.removeprefix('http://')}", "--precise", *totals, *request]
        ended = subprocess.run(command, capture_output=True, text=True, check=False, timeout=600)
        if ended.returncode:
            raise RuntimeError(f"{' '.join(command)} failed: {ended.stderr[-500:]}")
        return parse_report(ended.stdout)


def parse_report(text: str) -> Load:
    """The results of what `benchmark` prints."""

    def figure(pattern: str) -> float:
        found = re.search(pattern + r"\s*([\d.e+-]+)", text)
        if found is None:
            raise RuntimeError(f"no {pattern!r} in what benchmark prints:\n{text[-500:]}")
        return float(found[1])

    per_s = figure("Requests/sec:")
    error_counts = re.findall(r"^\s*\[(\d+)\]\t", text.partition("Error distribution:")[2], re.MULTILINE)
    count = round(per_s * figure("Total:"))
    # Percentiles that so few requests do not have are left out.
    p50_s, p99_s = (figure(label if label in text else "Slowest:") for label in ("50% in", "99% in"))
    return Load(count, per_s, p50_s * 1000, p99_s * 1000, sum(map(int, error_counts)))


class Wrk:
    """An HTTP load generator in C, through etcd's gateway."""

    name = "wrk, HTTP gateway of etcd"

    def __init__(self) -> None:
        self._folder = Path()

    def prepare(self, url: str, folder: Path, layout: Layout) -> None:
        """Write every key once."""
        self._folder = folder
        fill(url, layout)

    def run(self, url: str, case: Case, period: Period, seed: int, meter: CpuTime) -> Load:
        """Send requests in a closed loop, for at least one second."""
        return run_twice(lambda seconds: self._run_for(url, case, seconds, seed), period, meter)

    def stop(self) -> None:
        """No process stays after a run."""

    def _run_for(self, url: str, case: Case, seconds: float, seed: int) -> Load:
        options = [f"-t{THREADS}", f"-c{case.in_flight}", f"-d{max(1, round(seconds))}s"]
        command = ["wrk", *options, "-s", str(self._script(case, seed)), url]
        output = subprocess.run(command, check=True, capture_output=True, text=True, timeout=seconds + GRACE_S).stdout
        line = next(line for line in output.splitlines() if line.startswith("RESULT "))
        found = json.loads(line.removeprefix("RESULT "))
        errors = int(found["status"] + found["socket"])
        return Load(int(found["count"]), found["count"] / found["seconds"], found["p50"], found["p99"], errors)

    def _script(self, case: Case, seed: int) -> Path:
        names = self._folder / "keys.b64"
        names.write_text("".join(in_base64(key_of(number)) + "\n" for number in range(case.layout.keys)))
        path, body = "/v3/kv/put", '{"key": "%s", "value": "@VALUE@"}'
        if case.workload == "get":
            path, body = "/v3/kv/range", '{"key": "%s"}'
        value = in_base64(bytes(case.layout.value_bytes))
        text = LUA
        for name, content in {"BODY": body, "PATH": path, "KEYS": names, "VALUE": value, "SEED": seed}.items():
            text = text.replace(f"@{name}@", str(content))
        script = self._folder / f"{case.workload}.lua"
        script.write_text(text)
        return script
