"""Opens a data set, and compares its content with the expected results. The probes of a data set say what to read, so
one checker serves all data formats.

- A kind of probe never changes its meaning, because the results of earlier releases cannot be recorded again.
- No result depends on the date before the longest lifetime ends, 33 years after the data set was written.
"""

import dataclasses
import hashlib
import json
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

import redis

import nokv
from nokv.testing.cluster import LocalCluster
from nokv.testing.ports import PortLease

ARCHIVE: Final = "files.tar.xz"
EXPECTED: Final = "expected.jsonl"
NODE_COMMAND: Final = (sys.executable, "-P", "-m", "nokv.cli.node")
WORKERS: Final = 2
TIMEOUT_S: Final = 120.0
"""Long enough for a busy machine. No successful check waits for it."""
POLL_S: Final = 0.02
LOGICAL_BITS: Final = 18
"""A timestamp has the milliseconds since 1970 above these bits."""
FIELD_TYPES: Final = {"int": int, "str": str, "list[str]": list[str]}
ONLY_IN_NODE: Final = frozenset({"regions", "settings", "access"})
"""Kinds of probes whose subject the backup does not contain."""


class Probe(NamedTuple):
    """A read and its result. `kind` is a key of READERS, and the other fields are JSON values."""

    kind: str
    arguments: list[Any]
    result: Any = None


class Session(NamedTuple):
    """Connections to a cluster: a client, and a Redis connection through a gateway."""

    db: nokv.Client
    gateway: redis.Connection


def read_probes(data_set: Path) -> list[Probe]:
    """The probes of a data set, in the order in which they must run."""
    return [Probe(*json.loads(line)) for line in (data_set / EXPECTED).read_text(encoding="utf-8").splitlines()]


def observe(session: Session, probe: Probe) -> Any:
    """Run a probe. Returns its actual result as a JSON value."""
    return json.loads(json.dumps(READERS[probe.kind](session, *probe.arguments)))


def differences(session: Session, probes: Sequence[Probe]) -> list[str]:
    """Run probes. Returns a line for each result that differs, or for each item of a result that is a mapping."""
    lines = []
    for probe in probes:
        actual = observe(session, probe)
        if actual == probe.result:
            continue
        subject = f"{probe.kind} {json.dumps(probe.arguments)}"
        if not isinstance(actual, dict) or not isinstance(probe.result, dict):
            lines.append(f"{subject}: expected {probe.result}, found {actual}")
            continue
        for name in sorted(probe.result.keys() | actual.keys()):
            expected, found = probe.result.get(name, "nothing"), actual.get(name, "nothing")
            if expected != found:
                lines.append(f"{subject}: {name}: expected {expected}, found {found}")
    return lines


# ---- clusters --------------------------------------------------------------------------------------------------------


def unpack(data_set: Path, directory: Path) -> None:
    """Extract the archive of a data set."""
    with tarfile.open(data_set / ARCHIVE) as archive:
        archive.extractall(directory)


def stored_node(directory: Path, ports: Sequence[int]) -> LocalCluster:
    """The node of an unpacked data set. It listens on the two reserved ports instead of its stored addresses."""
    client, peer = ports
    path = directory / "topology.json"
    topology = json.loads(path.read_bytes())
    topology["stores"][0] |= {"client": f"127.0.0.1:{client}", "peer": f"127.0.0.1:{peer}"}
    path.write_text(json.dumps(topology))
    return LocalCluster(1, WORKERS, ports=[(client, peer)], data_dir=directory)


@contextmanager
def restored_backup(directory: Path) -> Iterator[LocalCluster]:
    """A new cluster with the content of the backups of an unpacked data set."""
    with LocalCluster(1, 1) as cluster:
        run_command("restore", str(directory / "increment"), "--url", cluster.url)
        yield cluster


def run_command(*arguments: str) -> None:
    """Run `nokv-node`, which must succeed."""
    done = subprocess.run([*NODE_COMMAND, *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@contextmanager
def connected(cluster: LocalCluster) -> Iterator[Session]:
    """Start a Redis gateway for a cluster, and connect to both."""
    with closing(PortLease(1)) as lease:
        (port,) = lease.ports
        command = [*NODE_COMMAND, "redis", "--url", cluster.url, "--addr", f"127.0.0.1:{port}"]
        command += ["--metrics-addr", ""]  # the default is a fixed port
        connection = redis.Connection(host="127.0.0.1", port=port, protocol=2, socket_timeout=TIMEOUT_S)
        with subprocess.Popen(command) as gateway:
            try:
                _connect(connection, gateway)
                with nokv.Client(cluster.url, timeout=TIMEOUT_S) as db:
                    yield Session(db, connection)
            finally:
                connection.disconnect()
                gateway.kill()


def _connect(connection: redis.Connection, gateway: subprocess.Popen[bytes]) -> None:
    """Connect as soon as the gateway listens."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return connection.connect()
        except redis.ConnectionError:
            assert gateway.poll() is None, f"the gateway has exited with code {gateway.returncode}"
            assert time.monotonic() < deadline, f"the gateway does not listen after {TIMEOUT_S:g} s"
            time.sleep(POLL_S)


# ---- kinds of probes -------------------------------------------------------------------------------------------------


def text_of(value: bytes) -> str:
    """Short bytes in a readable form, and long bytes as their length and digest."""
    if len(value) <= 48:
        return repr(value)[2:-1]
    return f"{len(value)} bytes, sha256 {hashlib.sha256(value).hexdigest()[:16]}"


def space_of(db: nokv.Client, prefix: str, codec: str) -> nokv.Space[Any, Any]:
    """The space whose keys are tuples, and whose values have the codec with this name."""
    arguments = [dict] if codec in ("Json", "Msgpack") else []
    return db.space(prefix.encode(), key=nokv.Tuple(nokv.Utf8(), nokv.Int()), value=getattr(nokv, codec)(*arguments))


@cache
def record_type(*fields: str) -> type:
    """The dataclass with fields such as "id: int"."""
    pairs = [field.split(": ") for field in fields]
    return dataclasses.make_dataclass("Record", [(name, FIELD_TYPES[kind]) for name, kind in pairs])


def table_of(db: nokv.Client, definition: dict[str, Any]) -> nokv.Table[Any]:
    """The table with this `name`, `key`, `fields` and `indexes`. `renamed` is its migration to version 2."""
    record = record_type(*definition["fields"])
    indexes = {name: nokv.Index(*sources, **options) for name, (sources, options) in definition["indexes"].items()}
    versions = {"migrations": {2: nokv.Rename(definition["renamed"])}} if "renamed" in definition else {}
    table = nokv.Table(db, definition["name"], nokv.Json(record), key=definition["key"], indexes=indexes, **versions)
    table.create()
    return table


def read_keys(session: Session, prefix: str) -> dict[str, str]:
    """All keys with a prefix, and their values."""
    return {text_of(key): text_of(value) for key, value in session.db.scan(prefix=prefix.encode())}


def read_expiry(session: Session, key: str) -> str | None:
    """The day on which a value expires. The sample chooses noon, so the duration of the calls does not matter."""
    ttl = session.db.ttl(key.encode())
    if ttl is None:
        return None
    now_s = (session.db.now() >> LOGICAL_BITS) / 1000
    return datetime.fromtimestamp(now_s + ttl, UTC).date().isoformat()


def read_space(session: Session, prefix: str, codec: str) -> list[Any]:
    """The decoded keys and values of a space."""
    return [list(item) for item in space_of(session.db, prefix, codec).scan()]


def read_table(session: Session, definition: dict[str, Any], lookups: list[list[Any]], token: str) -> dict[str, Any]:
    """The records of a table, the keys that lookups find, the page after a token, and the faults of its indexes."""
    table = table_of(session.db, definition)
    results: dict[str, Any] = {f"record {one.id}": dataclasses.astuple(one) for one in table.scan()}
    for index, *values in lookups:
        results[f"find {index} {values}"] = [one.id for one in table.find(index, *values)]
    results["page"] = [one.id for one in table.scan().page(3, after=token).records]
    results["faults"] = len(table.check().differences)
    return results


def read_queue(session: Session, prefix: str, due: int) -> dict[str, Any]:
    """The size and the dead jobs of a queue. The probe also takes and finishes `due` jobs, so it runs only once."""
    from nokv.recipes import Queue  # 0.1 has no recipes

    queue = Queue(session.db, prefix.encode(), nokv.Utf8(), ttl=TIMEOUT_S)
    results = {"size": queue.size(), "dead": [(job.value, job.attempts, job.error) for job in queue.dead()]}
    taken = []
    for _ in range(due):
        with queue.get(timeout=TIMEOUT_S) as job:
            taken.append((job.value, job.attempt))
    return results | {"taken": taken, "left": queue.size()}


def read_schedules(session: Session, prefix: str) -> list[Any]:
    """The schedules of a queue."""
    from nokv.recipes import Queue

    return [(one.name, one.cron, one.zone) for one in Queue(session.db, prefix.encode(), nokv.Utf8()).schedules()]


def read_lock(session: Session, key: str) -> str | None:
    """The holder of a lock."""
    from nokv.recipes import Lock

    return Lock(session.db, key.encode()).holder()


def read_redis(session: Session, *command: str | int) -> Any:
    """The reply to a Redis command."""
    session.gateway.send_command(*command)
    return _plain(session.gateway.read_response())


def _plain(reply: Any) -> Any:
    if isinstance(reply, list):
        return [_plain(item) for item in reply]
    return text_of(reply) if isinstance(reply, bytes) else reply


def read_regions(session: Session) -> list[str]:
    """The first key of each region."""
    return [text_of(route.region.start) for route in session.db.cluster.regions()]


def read_settings(session: Session) -> dict[str, Any]:
    """The settings that are stored for the cluster."""
    return session.db.cluster.settings()


def read_access(session: Session) -> dict[str, Any]:
    """The roles with their prefixes, and the users with their roles."""
    policy = session.db.access.policy()
    roles = {f"role {one.name}": _plain([list(one.read), list(one.write)]) for one in policy.roles}
    return roles | {f"user {one.name}": one.roles for one in policy.users}


READERS: Final[dict[str, Callable[..., Any]]] = {
    "keys": read_keys,
    "expiry": read_expiry,
    "space": read_space,
    "table": read_table,
    "queue": read_queue,
    "schedules": read_schedules,
    "lock": read_lock,
    "redis": read_redis,
    "regions": read_regions,
    "settings": read_settings,
    "access": read_access,
}
