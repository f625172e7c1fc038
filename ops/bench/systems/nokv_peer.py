"""A version of NoKV as a peer of the comparisons: an interpreter that has it installed, or a checkout."""

import argparse
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct, structs

from nokv.cli.bench.clients import Launch, Watch, measure
from nokv.cli.bench.command import summarise
from nokv.cli.bench.load import LoadSpec
from ops.bench.comparison.cases import Case, Layout
from ops.bench.comparison.consistency import inconsistencies
from ops.bench.comparison.cpu_time import CpuTime
from ops.bench.comparison.options import argument
from ops.bench.comparison.rounds import Load, Period, Sample, sample_of
from ops.bench.systems import python_clients
from ops.bench.systems.version_process import ClusterSpec, Serving

PROGRAM: Final = Path(__file__).with_name("version_process.py")
STOP_S: Final = 30.0


class Version(Struct, frozen=True):
    """A version of NoKV, and how Python finds it."""

    name: str
    python: str = sys.executable
    environ: Mapping[str, str] = {}

    def command(self, role: str) -> tuple[str, ...]:
        """The command that runs version_process.py."""
        return (self.python, "-P", str(PROGRAM), role)


def parse_version(text: str) -> Version:
    """The version that an argument NAME=PATH or PATH names.

    PATH is an interpreter, the folder of an environment, or a checkout, which runs with the present interpreter.

    Raises:
        ValueError: PATH is none of these.
    """
    name, separator, place = text.partition("=")
    if not separator:
        name, place = "", text
    path = Path(place).expanduser().absolute()  # not resolved: the interpreter of an environment is a link
    name = name or path.name or place
    if "/" in name:
        raise ValueError(f"the name {name!r} contains a slash: choose another name")
    if (path / "nokv" / "__init__.py").is_file():
        return Version(name, environ={"PYTHONPATH": str(path)})
    if (path / "bin" / "python").is_file():
        return Version(name, str(path / "bin" / "python"))
    if path.is_file() and os.access(path, os.X_OK):
        return Version(name, str(path))
    raise ValueError(f"{place}: neither an interpreter, nor an environment, nor a checkout of NoKV")


def add_versions(parser: argparse.ArgumentParser) -> None:
    """Add the option that names the versions which are compared with another system."""
    parser.add_argument(
        "--nokv-python",
        dest="versions",
        action="append",
        type=argument(parse_version),
        metavar="NAME=PATH",
        help="a version of NoKV to measure, instead of this checkout: an interpreter or environment that has it "
        "installed, or another checkout; may be repeated",
    )


def chosen_versions(
    parser: argparse.ArgumentParser, options: argparse.Namespace, others: Sequence[str]
) -> list[Version]:
    """The versions that this option names, or else this checkout. `others` are the names of the other peers."""
    versions: list[Version] = options.versions or [Version("nokv")]
    names = [*others, *(version.name for version in versions)]
    if len(set(names)) < len(names):
        parser.error("two systems have the same name: write --nokv-python NAME=PATH")
    return versions


class NokvPeer:
    """Clusters and clients of one version, one cluster at a time."""

    def __init__(self, version: Version) -> None:
        self._version = version
        self._process: subprocess.Popen[bytes] | None = None
        self._clients = python_clients.Launcher(version.command("python-clients"), version.environ)

    @property
    def name(self) -> str:
        """The name of the version."""
        return self._version.name

    def has(self, case: Case) -> bool:
        """All cases are made for NoKV."""
        return True

    def start(self, layout: Layout, folder: Path) -> Serving:
        """Start a new cluster with its data in `folder`, and fill it.

        Raises:
            RuntimeError: it did not start.
        """
        spec = ClusterSpec(str(folder), structs.asdict(layout))
        log_path = folder / "cluster.log"
        with log_path.open("wb") as log:
            self._process = subprocess.Popen(
                (*self._version.command("cluster"), msgspec.json.encode(spec).decode()),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env={**os.environ, **self._version.environ},
            )
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"{self.name} did not start:\n{log_path.read_text(errors='replace')[-4000:]}")
        self._serving = msgspec.json.decode(line, type=Serving)
        return self._serving

    def measure(self, case: Case, period: Period, seed: int) -> Sample:
        """Measure one case."""
        meter = CpuTime(self._serving.processes)
        return sample_of(self.run(case, period, seed, meter.watch), meter)

    def run(self, case: Case, period: Period, seed: int, watch: Watch) -> Load:
        """Run the clients of one case, with `watch` beside them."""
        if case.is_single or case.layout.application:
            calls = "ops.bench.calls.nokv_pairs" if case.is_single else "ops.bench.calls.nokv_shop"
            return self._clients.run(python_clients.Spec(calls, self._serving.url, case, period, seed), watch)
        spec = LoadSpec(
            url=self._serving.url,
            workload=case.workload,
            keys=case.layout.keys,
            value_bytes=case.layout.value_bytes,
            clients=case.in_flight,
            rate=0.0,
            start_at_s=0.0,
            warmup_s=period.warmup_s,
            duration_s=period.seconds,
            seed=seed,
            reads=case.reads,
            batch=case.batch,
        )
        launch = Launch(self._version.command("client"), self._version.environ, watch)
        result = summarise(spec, measure(spec, case.processes, launch), 0.0)
        per_s = result.keys_per_s if case.batch > 1 else result.ops_per_s
        p50_ms, p99_ms = result.latency.p50_us / 1000, result.latency.p99_us / 1000
        return Load(round(per_s * period.seconds), per_s, p50_ms, p99_ms, result.errors + result.wrong)

    def check(self, layout: Layout) -> None:
        """Check that the cluster has its data, and that its replicas are equal.

        Raises:
            RuntimeError: the data are damaged.
        """
        if found := inconsistencies(self._serving.url, layout):
            raise RuntimeError("\n".join([f"{self.name} has damaged data after the measurements:", *found]))

    def stop(self) -> None:
        """Stop the clients and the cluster, if they run."""
        self._clients.stop()
        if self._process is None:
            return
        assert self._process.stdin is not None
        self._process.stdin.close()
        try:
            self._process.wait(STOP_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        assert self._process.stdout is not None
        self._process.stdout.close()
        self._process = None
