"""Upgrades a cluster under load from the last release to this checkout, one node after the other.

The release comes from the git history. Three nodes start with the release, and a client of each version writes all the
time. All nodes are upgraded, then the first node goes back to the release and is upgraded again. After each restart a
region is split, and both clients must make progress. At the end both versions of the client read all writes.
The clients share a table, a queue and a lock, and a Redis gateway of each version changes the same collections.

If the format that is raised at the end is new, the release must refuse the data directory of a node, and the cluster
must not let the release join.

With `--data-format`, the cluster begins below the serving format, and the release holds that format. Each call of the
new client must then work, or fail without effect. While a node is absent, upgraded nodes must name it in their
refusals, and their return to the release must restore writes. With all nodes, the first upgraded one must raise the
format, and only then does the new client begin to write.

The run passes if no call failed, no acknowledged write is lost, all replicas are equal, and no log contains a
traceback. The run is skipped if the history does not have the release, as in a shallow clone or a source archive.
"""

import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import msgspec
import redis
from msgspec import Struct

import nokv
from nokv.node.admin import Address
from nokv.node.settings import variable_of
from nokv.proto.formats import HOLD_SETTING, SERVING_FORMAT
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_DATA_DIR
from nokv.storage.datadir import DataDir
from nokv.testing.cluster import ClusterError, LocalCluster
from nokv.testing.local_node import LocalNode
from nokv.testing.ports import PortLease
from ops.cluster_tests.load import POLL_S, SHOWN, WAIT_S, unequal_regions
from ops.cluster_tests.program import Log, Program, Skipped
from ops.cluster_tests.upgrade import redis_collections
from ops.release.commits import LAST_RELEASE as LAST_RELEASE

ROOT: Final = Path(__file__).parents[3]
CLIENT: Final = Path(__file__).with_name("client.py")
CALLS: Final = Path(__file__).with_name("early_calls.py")
HOLD_VARIABLE: Final = variable_of(HOLD_SETTING)


class Options(Struct, frozen=True):
    """Options of a run."""

    release: str = LAST_RELEASE
    operations: int = 200
    data_format: int = SERVING_FORMAT


class Report(Struct):
    """The result of a run."""

    acknowledged: dict[str, int] = {}
    """Number of acknowledged operations of each client."""
    findings: list[str] = []

    @property
    def passed(self) -> bool:
        """Whether nothing was wrong."""
        return not self.findings


class Version(Struct, frozen=True):
    """A version of NoKV. `directory` contains its package."""

    name: str
    directory: Path

    def python(self, *arguments: str | Path, stdin: int = subprocess.DEVNULL) -> subprocess.Popen[str]:
        """Start Python with the package of this version."""
        environ = {**os.environ, "PYTHONPATH": str(self.directory)}
        command = [sys.executable, "-P", *arguments]
        return subprocess.Popen(command, env=environ, stdin=stdin, stdout=subprocess.PIPE, text=True)

    def output_of(self, *arguments: str | Path) -> list[str]:
        """Run Python with the package of this version. Returns the lines of its output."""
        process = self.python(*arguments)
        output, _ = process.communicate()
        if process.returncode:
            raise ClusterError(f"{process.args} of the {self.name} version ended with exit code {process.returncode}")
        return output.splitlines()

    def number(self) -> str:
        """The version that the package reports."""
        file, number = self.output_of("-c", "import nokv; print(nokv.__file__); print(nokv.__version__)")
        assert Path(file).is_relative_to(self.directory), f"the {self.name} version is imported from {file}"
        return number

    def data_format(self) -> int:
        """The highest data format that the package knows."""
        return int(self.output_of("-c", "from nokv.proto.formats import NEWEST_FORMAT; print(NEWEST_FORMAT)")[0])

    def install_on(self, node: LocalNode) -> None:
        """Use this version from the node's next start on."""
        node.environ["PYTHONPATH"] = str(self.directory)


class Operation(Struct, frozen=True):
    """A line in the journal of a client process."""

    name: str
    error: str


class ClientProcess(Struct, frozen=True):
    """A process that writes with the client of one version."""

    version: Version
    journal: Path
    process: subprocess.Popen[str]

    def operations(self) -> list[Operation]:
        """The operations that have ended so far."""
        *lines, _incomplete = self.journal.read_bytes().split(b"\n")
        return [msgspec.json.decode(line, type=Operation) for line in lines]

    def acknowledged(self) -> int:
        """The number of operations without an error so far."""
        return sum(not operation.error for operation in self.operations())


def extract(commit: str, directory: Path, path: str = "nokv") -> None:
    """Write a path of a commit, by default the package, into a directory.

    Raises:
        Skipped: git is not installed, or the history does not have the commit.
    """
    try:
        archive = subprocess.run(["git", "archive", commit, path], cwd=ROOT, capture_output=True, check=False)
    except FileNotFoundError:
        raise Skipped("git is not installed, so the last release is not available") from None
    if archive.returncode:
        reason = " ".join(archive.stderr.decode(errors="replace").split())
        raise Skipped(f"the git history lacks commit {commit} ({reason}); use a complete clone")
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)


@contextmanager
def writing(version: Version, url: str, directory: Path) -> Iterator[ClientProcess]:
    """Let a client of this version write. The client ends its current operation at the end of the block."""
    journal = directory / f"{version.name}.jsonl"
    journal.touch()
    with version.python(CLIENT, "write", url, journal, stdin=subprocess.PIPE) as process:
        yield ClientProcess(version, journal, process)
    if process.returncode:
        raise ClusterError(f"the {version.name} client ended with exit code {process.returncode}")


@contextmanager
def gateway(version: Version, url: str) -> Iterator[redis.Redis]:
    """Run a Redis gateway of this version, and connect to it. Raises ClusterError."""
    with closing(PortLease(1)) as lease, redis_collections.connect(lease.ports[0]) as client:
        arguments = ["redis", "--url", url, "--addr", f"127.0.0.1:{lease.ports[0]}", "--metrics-addr", ""]
        with version.python("-m", "nokv.cli.node", *arguments) as process:
            try:
                deadline = time.monotonic() + WAIT_S
                while process.poll() is None and time.monotonic() < deadline:
                    with suppress(redis.ConnectionError):
                        client.ping()
                        break
                    time.sleep(10 * POLL_S)
                else:
                    raise ClusterError(f"the {version.name} Redis gateway has not started")
                yield client
            finally:
                process.terminate()


def wait_for_progress(clients: Sequence[ClientProcess], operations: int) -> None:
    """Wait until each client has completed this many more operations.

    Raises:
        ClusterError: a client has ended, or has completed no operation for WAIT_S.
    """
    for client, done in [(client, client.acknowledged()) for client in clients]:
        wanted, deadline = done + operations, time.monotonic() + WAIT_S
        while (now_done := client.acknowledged()) < wanted:
            if now_done > done:
                done, deadline = now_done, time.monotonic() + WAIT_S
            if client.process.poll() is not None or time.monotonic() >= deadline:
                raise ClusterError(f"the {client.version.name} client stopped after {client.operations()[-1:]}")
            time.sleep(10 * POLL_S)


def restart(cluster: LocalCluster, node: LocalNode, version: Version) -> None:
    """Stop a node in order, start it with a version, and wait until the cluster is ready. Raises ClusterError."""
    if node.is_running() and (exit_code := node.stop()):
        raise ClusterError(f"node {node.store_id} stopped with exit code {exit_code}")
    version.install_on(node)
    node.start()
    cluster.wait_ready()
    reported = cluster.admin.status(node.address).node.version
    if reported != (number := version.number()):
        raise ClusterError(f"node {node.store_id} reports version {reported} instead of {number}")


def expect_no_way_back(cluster: LocalCluster, old: Version) -> None:
    """Start the old version as a new node, and then as the first node, which stays stopped. Raises ClusterError."""
    first = cluster.nodes[0]
    with closing(PortLease(2)) as lease:
        client, peer = (f"127.0.0.1:{port}" for port in lease.ports)
        arguments = ["--join", first.client_addr, "--listen", client, "--peer-listen", peer, "--set", "listen.http=off"]
        arguments += ["--data-dir", str(cluster.data_root / "old"), "--run-dir", str(cluster.run_root / "old")]
        joining = LocalNode(0, Address(client), arguments, cluster.data_root / "old.log")
        _expect_refused_start(joining, old, EXIT_CONFIG)
    first.stop()
    _expect_refused_start(first, old, EXIT_DATA_DIR)


def _expect_refused_start(node: LocalNode, version: Version, exit_code: int) -> None:
    version.install_on(node)
    node.start()
    with suppress(subprocess.TimeoutExpired):
        node.exit_code()
    if node.stop() != exit_code or "install a newer nokv" not in node.log_tail(1):
        raise ClusterError(f"the {version.name} version was not refused with exit code {exit_code}: {node.log_tail()}")


def expect_writes_to_wait_for_absent_node(cluster: LocalCluster, old: Version, new: Version) -> None:
    """Upgrade two nodes while the third is stopped, take them back, and start the third. Raises ClusterError."""
    *present, absent = cluster.nodes

    def start_present(version: Version) -> None:
        for node in cluster.nodes:
            node.stop()
        for node in present:
            version.install_on(node)
            node.start()

    start_present(new)
    for client in (old, new):
        (error,) = client.output_of(CLIENT, "refused", cluster.url, f"store {absent.store_id} is absent")
        if error != "not_applied":
            raise ClusterError(f"without node {absent.store_id}, the {client.name} client's write ended with: {error}")

    start_present(old)
    with nokv.Client(cluster.url, timeout=WAIT_S, connect_timeout=WAIT_S) as db:
        db.put(b"after the return", b"")
    absent.start()


def upgrade(
    cluster: LocalCluster, old: Version, new: Version, clients: Sequence[ClientProcess], operations: int, log: Log
) -> None:
    """Upgrade all nodes, take one back and upgrade it again, and raise the data format."""
    first, old_format = cluster.nodes[0], old.data_format()
    steps = [*((node, new) for node in cluster.nodes), (first, old), (first, new)]
    wait_for_progress(clients, operations)
    with nokv.Client(cluster.url, timeout=WAIT_S) as db:
        for number, (node, version) in enumerate(steps, start=1):
            restart(cluster, node, version)
            for commands in (old, new):
                commands.output_of("-m", "nokv.cli.node", "wait-ready", "--url", cluster.url, "--timeout", str(WAIT_S))
            db.cluster.split(bytes([number * 256 // (len(steps) + 1)]) + b"split")
            wait_for_progress(clients, operations)
            counts = ", ".join(f"{client.version.name} client {client.acknowledged()}" for client in clients)
            log(f"node {node.store_id} runs the {version.name} version; operations: {counts}")
        raised = db.cluster.raise_data_format()
    wait_for_progress(clients, operations)
    log(f"the cluster has data format {raised}, and the old version knows format {old_format}")
    if raised > old_format:
        expect_no_way_back(cluster, old)
        restart(cluster, first, new)
    wait_for_progress(clients, operations)


def check(cluster: LocalCluster, clients: Sequence[ClientProcess]) -> list[str]:
    """Check the journals with the clients of both versions, and then the replicas and logs. Returns the findings."""
    findings = []
    for client in clients:
        findings += [f"failed: {one.name}: {one.error}" for one in client.operations() if one.error]
        for reader in (other.version for other in clients):
            lost = reader.output_of(CLIENT, "check", cluster.url, client.journal)
            findings += [f"lost for the {reader.name} client: {line}" for line in lost]
    return [*findings, *(f"unequal: {text}" for text in unequal_regions(cluster)), *cluster.complaints()]


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. Raises ClusterError and Skipped."""
    with TemporaryDirectory(prefix="nokv-upgrade-") as temporary:
        directory = Path(temporary)
        extract(options.release, directory)
        old, new = Version("old", directory), Version("new", Path(nokv.__file__).parents[1])
        log(f"from {options.release}, which reports {old.number()}, to {new.number()}")
        cluster = LocalCluster(nodes=3, workers=1, regions=4)
        for node in cluster.nodes:
            old.install_on(node)
            node.environ[HOLD_VARIABLE] = "true"
            DataDir.open(cluster.data_root / f"node-{node.store_id}", new_format=options.data_format).close()
        with ExitStack() as running:
            running.callback(cluster.stop)
            cluster.start()
            cluster_is_ready = ["-m", "nokv.cli.node", "wait-ready", "--url", cluster.url, "--timeout", str(WAIT_S)]
            old.output_of(*cluster_is_ready)  # this version would wait for SERVING_FORMAT
            if options.data_format < SERVING_FORMAT:
                log("\n".join(new.output_of(CALLS, cluster.url)))
                expect_writes_to_wait_for_absent_node(cluster, old, new)
                old.output_of(*cluster_is_ready)
                log("writes have waited for an absent node, and have resumed with the old version")
            with ExitStack() as load:
                clients = [load.enter_context(writing(old, cluster.url, directory))]
                if options.data_format < SERVING_FORMAT:
                    wait_for_progress(clients, options.operations)
                    restart(cluster, cluster.nodes[0], new)
                clients.append(load.enter_context(writing(new, cluster.url, directory)))
                gateways = [load.enter_context(gateway(version, cluster.url)) for version in (old, new)]
                turns = load.enter_context(redis_collections.changing(gateways))
                upgrade(cluster, old, new, clients, options.operations, log)
            report = Report({client.version.name: client.acknowledged() for client in clients}, check(cluster, clients))
            report.acknowledged["redis"] = len(turns)
            if not report.passed:
                cluster.keep_data()
                log("\n".join([*report.findings[:SHOWN], f"data and logs are kept in {cluster.data_root}"]))
    return report


PROGRAM: Final = Program(
    "nokv.upgrade.v1",
    Options,
    run,
    __doc__,
    {
        "release": {"help": "commit of the old version"},
        "operations": {"help": "of each client after each restart"},
        "data_format": {"help": "of the cluster at first, 7 or 8"},
    },
)
