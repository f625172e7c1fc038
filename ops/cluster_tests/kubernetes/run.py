"""Operates the StatefulSet of ops/kubernetes with its scripts and the commands of the manual. No real Kubernetes is
used: the pods are network namespaces, a hosts file is their DNS, and kubectl is imitated. This needs root.

    grow       `replicas` rises from 3 to 5
    volumes    a founder and an added pod lose their volumes
    permute    all pods are killed and get each other's addresses, and the names follow later
    restart    record_zones and restart_pods
    shrink     the last pod leaves

A client and a Redis gateway run throughout. After each step, all nodes must be ready and have replicas, and both must
read all that they have written.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import count, product
from pathlib import Path
from random import Random
from typing import Final

import msgspec
import redis
from msgspec import Struct
from msgspec.structs import replace

import nokv
from nokv.node.settings import read_topology
from nokv.router.curve import CLIENTS_ALLOW, allow
from nokv.testing.cluster import ClusterError
from nokv.testing.keys import make_keys
from ops import render
from ops.cluster_tests.kubernetes import kubectl
from ops.cluster_tests.kubernetes.pods import OPS, Network, StatefulSet
from ops.cluster_tests.program import Log, Program, Skipped, log_to_stderr

STEPS: Final = ("grow", "volumes", "permute", "restart", "shrink")
PODS: Final = 5
REGIONS: Final = 5
WAIT_S: Final = 180
RUN_S: Final = 1200
NAMES_DELAY_S: Final = 5
"""How long the names are still wrong after all pods have reached wrong nodes."""
LOG_LINES: Final = 12
ISOLATED: Final = ("unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child")
"""All processes in these namespaces end with the first one."""


class Options(Struct, frozen=True):
    """Options of a run."""

    steps: tuple[str, ...] = STEPS
    ipv6: bool = False
    keys: bool = False
    seed: int = 0


class Report(Struct):
    """The result of a run. `healed_s`: from the correction of the names until all regions have taken writes."""

    seconds: dict[str, float] = {}
    healed_s: float = 0.0
    acknowledged: int = 0
    lost: int = 0
    tracebacks: int = 0
    passed: bool = False


def run(options: Options, *, log: Log) -> Report:
    """Run the steps in new namespaces.

    Raises:
        ClusterError: a step has failed.
        Skipped: this user cannot create the namespaces.
    """
    trial = [*ISOLATED, "ip", "link", "add", "type", "veth"]
    if not shutil.which("unshare") or subprocess.run(trial, check=False).returncode:
        raise Skipped("network namespaces need root, util-linux and iproute2")
    with tempfile.TemporaryDirectory(prefix="nokv-", dir="/tmp") as root:
        command = [*ISOLATED, sys.executable, "-m", __name__, root, msgspec.json.encode(options).decode()]
        done = subprocess.run(command, cwd=OPS.parent, stdout=subprocess.PIPE, check=False)
        if done.returncode:
            for path in sorted(Path(root).glob("*.log")):
                log("\n".join([f"---- {path.name}", *path.read_text().splitlines()[-LOG_LINES:]]))
            raise ClusterError("a step has failed")
    return msgspec.json.decode(done.stdout, type=Report)


class Operator:
    """Founds the cluster, and has a method for each step."""

    def __init__(self, root: Path, options: Options) -> None:
        self._root = root
        self._options = options
        self._report = Report()
        self._written: list[bytes] = []
        self._written_to_gateway: list[bytes] = []
        self._numbers = count()
        self._yaml = (OPS / "kubernetes" / "nokv.yaml").read_text()
        self._url = "nokv://nokv-0.nokv,nokv-1.nokv"
        environ = {"SERVE_BIND": "[::]"} if options.ipv6 else {}
        key_directories: list[Path] = []
        if options.keys:
            topology = read_topology(OPS / "deploy" / "topology.json")
            keys = make_keys(root, PODS)
            for directory, public in product(keys.node_dirs, keys.public):
                allow(directory / CLIENTS_ALLOW, public)
            key_directories += keys.node_dirs
            stores = tuple(replace(store, server_key=keys.public[store.id - 1]) for store in topology.stores)
            self._yaml = render.kubernetes(replace(topology, stores=stores))
            self._url = f"nokv+curve://?topology={root}/config/topology.json&key={keys.client_file}"
            environ["NOKV_URL"] = self._url
        environ["NOKV_SCHEDULE__MERGE_SMALL"] = "false"
        self._pods = StatefulSet(self._yaml, root, Network(root, ipv6=options.ipv6), environ, key_directories)
        kubectl.install(root, self._pods)
        self._db = nokv.Client(self._url)
        self._gateway = redis.Redis("127.0.0.1", 6380, socket_timeout=10)

    def run(self) -> Report:
        """Run the steps, and check the cluster after each one."""
        report = self._report
        for step in ("found", *self._options.steps):
            began = time.monotonic()
            getattr(self, step)()
            self._wait_for_all()
            _until(self._write, "writes to all regions")
            _until(self._read, "reads of all keys")
            report.seconds[step] = round(time.monotonic() - began, 1)
            log_to_stderr(f"{step}: {len(self._pods.pods)} nodes serve after {report.seconds[step]} s")
        report.acknowledged = len(self._written) + len(self._written_to_gateway)
        report.tracebacks = sum(path.read_text().count("Traceback") for path in self._root.glob("*.log"))
        report.passed = not report.lost and not report.tracebacks
        return report

    def found(self) -> None:
        self._wait_for_all()
        for region in range(1, REGIONS):
            self._db.cluster.split(b"%d" % region)
        with (self._root / "gateway.log").open("w") as output:
            command = [sys.executable, "-m", "nokv.cli.node", "redis", "--url", self._url, "--no-require-auth"]
            subprocess.Popen(command, stdout=output, stderr=output)
        threading.Thread(target=self._keep_writing, daemon=True).start()

    def grow(self) -> None:
        self._shell(f"kubectl scale statefulset nokv --replicas {PODS}")

    def volumes(self) -> None:
        before = {view.info.id for view in self._db.cluster.stores()}
        for line in self._yaml.splitlines():
            if line.startswith("#   kubectl"):
                self._shell(line.removeprefix("#"))
        self._wait_for_all()
        lost = self._store_of("nokv-3")
        self._shell("kubectl delete pvc/data-nokv-3 pod/nokv-3")
        self._shell(f"kubectl exec nokv-0 -- nokv-node decommission {lost} --force --wait")
        self._wait_for_all()
        assert before.isdisjoint(map(self._store_of, ("nokv-2", "nokv-3")))

    def permute(self) -> None:
        pods = list(self._pods.pods.items())
        Random(self._options.seed).shuffle(pods)
        for _name, pod in pods:
            pod.delete(kill=True)
        before = {name: self._refusals(name) for name, _pod in pods}
        for at, (name, _pod) in enumerate(pods):
            self._pods.create(name, pods[at - 1][1].number)
        _until(lambda: all(self._refusals(name) > before[name] for name in before), "connections to wrong nodes")
        time.sleep(NAMES_DELAY_S)
        self._pods.publish()
        self._report.healed_s = _until(self._write, "writes after the names were corrected")

    def restart(self) -> None:
        self._shell("ops/kubernetes/record_zones")
        self._shell(f"WAIT_S={WAIT_S} ops/kubernetes/restart_pods")
        _until(lambda: all(view.labels.zone for view in self._db.cluster.stores()), "the zones")

    def shrink(self) -> None:
        last = len(self._pods.pods) - 1
        self._shell(f"kubectl exec nokv-0 -- nokv-node decommission {self._store_of(f'nokv-{last}')} --wait")
        self._shell(f"kubectl scale statefulset nokv --replicas {last}")
        self._shell(f"kubectl delete pvc/data-nokv-{last}")

    def _wait_for_all(self) -> None:
        def serving() -> list[str]:
            return sorted(view.info.client_addr if view.replicas else "" for view in self._db.cluster.stores())

        wanted = [f"{name}.nokv:6658" for name in self._pods.pods]
        _until(lambda: serving() == wanted, "a node with replicas in each pod")
        self._shell(f"kubectl exec nokv-0 -- nokv-node wait-ready --timeout {WAIT_S}")
        _until(lambda: all(map(self._pods.is_ready, self._pods.pods)), "ready pods")

    def _store_of(self, pod: str) -> int:
        return next(view.info.id for view in self._db.cluster.stores() if view.info.client_addr.startswith(f"{pod}."))

    def _refusals(self, pod: str) -> int:
        return (self._root / f"{pod}.log").read_text().count("peer plane: refused")

    def _keep_writing(self) -> None:
        while True:
            with suppress(nokv.NokvError, redis.RedisError):
                self._write()
            time.sleep(0.5)

    def _write(self) -> bool:
        for region in range(REGIONS):
            key = b"%d:%d" % (region, next(self._numbers))
            self._db.put(key, key)
            self._written.append(key)
        self._gateway.set(key, key)
        self._written_to_gateway.append(key)
        return True

    def _read(self) -> bool:
        keys = self._written.copy()
        found = self._db.get_many(keys)
        self._report.lost += sum(found.get(key) != key for key in keys)
        self._report.lost += sum(self._gateway.get(key) != key for key in self._written_to_gateway.copy())
        return True

    def _shell(self, line: str) -> None:
        environ = {"PATH": f"{self._root}{os.pathsep}{os.environ['PATH']}"}
        done = subprocess.run(["sh", "-c", line], env=environ, stdout=subprocess.PIPE, text=True, check=False)
        if done.returncode:
            raise ClusterError(f"exit code {done.returncode} of {line}\n{done.stdout}")


def _until(holds: Callable[[], bool], what: str) -> float:
    """Wait for a condition, and return the seconds."""
    began = time.monotonic()
    last: Exception | None = None
    while time.monotonic() < began + WAIT_S:
        try:
            if holds():
                return round(time.monotonic() - began, 1)
        except (nokv.NokvError, redis.RedisError) as error:
            last = error
        time.sleep(0.5)
    raise ClusterError(f"waited {WAIT_S} s for {what}; last error: {last}")


PROGRAM: Final = Program(
    "nokv.kubernetes/1",
    Options,
    run,
    __doc__,
    {
        "steps": {"nargs": "+", "choices": STEPS, "help": "volumes and shrink must follow grow"},
        "ipv6": {"help": "the names of the pods have only IPv6 addresses"},
        "keys": {"help": "the nodes have CURVE keys"},
    },
)

if __name__ == "__main__":
    for number in (signal.SIGALRM, signal.SIGTERM):  # the first process of a namespace ignores signals by default
        signal.signal(number, signal.default_int_handler)
    signal.alarm(RUN_S)
    operator = Operator(Path(sys.argv[1]), msgspec.json.decode(sys.argv[2], type=Options))
    print(msgspec.json.encode(operator.run()).decode())
