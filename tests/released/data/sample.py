"""Writes a data set with the package of a release, and records what that release reads from it. `tests.released.add`
runs this module with the release in PYTHONPATH.

- The sample is written twice, under the prefixes `file/` and `log/`. A clean stop puts the first half into the data
  files and the full backup. A kill leaves the second half only in the log and in the incremental backup.
- A subject is written if the data format has it. To cover a new feature, add a function to SUBJECTS.
"""

import argparse
import dataclasses
import hashlib
import json
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import nokv
from nokv.testing.cluster import LocalCluster
from tests.released.data import probes
from tests.released.data.probes import Probe, Session, read_redis, table_of

DAY_S: Final = 86_400
SHORT_S: Final = 1.0
"""A lifetime that ends before the node is killed."""
SETTINGS: Final = {"storage.checkpoint_ms": 3_600_000, "storage.segment_bytes": 1 << 20}
"""No checkpoint before the kill, and small files."""


def long_lifetime() -> float:
    """The seconds until noon of a day in 33 years. A lifetime has at most 34 years."""
    return 33 * 365 * DAY_S + DAY_S / 2 - time.time() % DAY_S


def pattern(size: int) -> bytes:
    """Bytes that compress well. The period is a prime number, so chunks in a wrong order give another digest."""
    return (hashlib.shake_128(b"%d" % size).digest(251) * (size // 251 + 1))[:size]


# ---- subjects: each function writes under a prefix, and yields the probes that read its data -------------------------


def write_keys(session: Session, half: str) -> Iterator[Probe]:
    """Values of all sizes, versions, deletions, lifetimes, and a transaction over two regions."""
    db, prefix = session.db, f"{half}/keys/".encode()
    db.put_many({prefix + b"size/%d" % size: pattern(size) for size in (0, 1, 255, 256, 5000, 70_000, 1 << 20)})
    db.put_many({prefix + b"row/%02d" % number: b"row %d" % number for number in range(30)})
    db.put(prefix + b"\x00\xff", b"binary key")
    for version in range(20):
        db.put(prefix + b"versions", b"version %d" % version)
    db.add(prefix + b"counter", 41)
    db.add(prefix + b"counter")

    db.cluster.split(prefix + b"row/15")
    db.delete(prefix + b"row/01")
    db.delete_range(prefix + b"row/10", prefix + b"row/20")
    with db.begin() as tx:
        tx.put(prefix + b"row/02", b"first region")
        tx.put(prefix + b"row/22", b"second region")
        tx.delete(prefix + b"row/23")

    db.put(prefix + b"row/03", b"has expired, and hides an older version", ttl=SHORT_S)
    db.put(prefix + b"expires", b"later", ttl=long_lifetime())
    yield Probe("keys", [f"{half}/keys/"])
    yield Probe("expiry", [f"{half}/keys/expires"])
    yield Probe("expiry", [f"{half}/keys/versions"])


def write_spaces(session: Session, half: str) -> Iterator[Probe]:
    """Typed keys, and values of each codec."""
    document = {"name": "Zoë", "numbers": [1, -2.5, None]}
    for codec, value in {"Json": document, "Msgpack": document, "Utf8": "Zoë", "Int": -7, "Counter": 7}.items():
        prefix = f"{half}/space/{codec}/"
        space = probes.space_of(session.db, prefix, codec)
        for key in (("a", -1), ("a", 300), ("ä\0", 0)):
            space.put(key, value)
        yield Probe("space", [prefix, codec])


def write_redis_strings(session: Session, half: str) -> Iterator[Probe]:
    """A string and a counter."""
    read_redis(session, "SET", f"{half}/string", "text")
    read_redis(session, "INCRBY", f"{half}/number", 12)
    yield Probe("redis", ["MGET", f"{half}/string", f"{half}/number", f"{half}/missing"])


def write_updates(session: Session, half: str) -> Iterator[Probe]:
    """A serializable transaction with atomic operations."""
    prefix = f"{half}/updates/".encode()
    with session.db.begin(isolation="serializable") as tx:
        tx.get(f"{half}/keys/versions".encode())
        tx.add(prefix + b"sum", 5)
        tx.append(prefix + b"text", b"appended")
    yield Probe("keys", [f"{half}/updates/"])


def write_table(session: Session, half: str) -> Iterator[Probe]:
    """A table with a plain and a unique index."""
    indexes = {"city": [["city"], {}], "mail": [["mail"], {"unique": True}]}
    definition = _definition(f"{half}_plain", indexes)
    lookups = [["city", "Oslo"], ["city", "Rome"], ["mail", "4@x"], ["mail", "5@x"]]
    yield Probe("table", [definition, lookups, _fill(session, definition)])


def write_migrated_table(session: Session, half: str) -> Iterator[Probe]:
    """A table with a list, a partial and a descending index, whose records have two versions."""
    indexes = {
        "tag": [["tags"], {"each": "tags"}],
        "in_oslo": [["mail"], {"where": {"city": "Oslo"}}],
        "newest": [["city", "id"], {"descending": "id"}],
    }
    first = _definition(f"{half}_migrated", indexes)
    token = _fill(session, first)

    fields = [field.replace("note", "comment") for field in first["fields"]]
    second = first | {"fields": fields, "renamed": {"note": "comment"}}
    table = table_of(session.db, second)
    table.put(dataclasses.replace(next(iter(table.scan())), comment="version 2"))
    yield Probe("table", [second, [["tag", "t1"], ["in_oslo"], ["newest", "Rome"]], token])


def write_partitioned_table(session: Session, half: str) -> Iterator[Probe]:
    """A table with local indexes."""
    indexes = {
        "note": [["city", "note"], {"local": True}],
        "mail": [["city", "mail"], {"local": True, "unique": True}],
    }
    definition = _definition(f"{half}_local", indexes) | {"key": ["city", "id"]}
    lookups = [["note", "Oslo", "changed"], ["note", "Rome"], ["mail", "Oslo", "4@x"]]
    yield Probe("table", [definition, lookups, _fill(session, definition)])


def _definition(name: str, indexes: dict[str, Any]) -> dict[str, Any]:
    fields = ["id: int", "city: str", "mail: str", "tags: list[str]", "note: str"]
    return {"name": name, "key": "id", "fields": fields, "indexes": indexes}


def _fill(session: Session, definition: dict[str, Any]) -> str:
    """Create a table, and insert, change and delete records. Returns the token of its second page."""
    record = probes.record_type(*definition["fields"])
    table = table_of(session.db, definition)
    for number in range(8):
        city = "Rome" if number % 2 else "Oslo"
        table.put(record(number, city, f"{number}@x", [f"t{number % 3}", "all"], "new"))
    table.put(record(2, "Oslo", "changed@x", ["t1"], "changed"))
    table.delete(5 if definition["key"] == "id" else ("Rome", 5))
    return table.scan().page(3).next_token


def write_queue(session: Session, half: str) -> Iterator[Probe]:
    """A queue with a finished, a dead, a failed, a delayed and two waiting jobs."""
    from nokv.recipes import Queue  # 0.1 has no recipes

    prefix = f"{half}/queue/"
    queue = Queue(session.db, prefix.encode(), nokv.Utf8(), backoff=0, max_attempts=2)
    queue.put("finished")
    with queue.get():
        pass
    for value, attempts in (("dead", 2), ("failed once", 1)):
        queue.put(value)
        for _ in range(attempts):
            with suppress(ValueError), queue.get():
                raise ValueError("the handler has failed")
    queue.put("delayed", delay=long_lifetime())
    queue.put("first")
    queue.put("second")
    yield Probe("queue", [prefix, 3])


def write_locks(session: Session, half: str) -> Iterator[Probe]:
    """A held and a released lock."""
    from nokv.recipes import Lock

    Lock(session.db, f"{half}/held".encode(), ttl=long_lifetime(), owner="holder", auto_renew=False).acquire()
    with Lock(session.db, f"{half}/released".encode()):
        pass
    yield Probe("lock", [f"{half}/held"])
    yield Probe("lock", [f"{half}/released"])


def write_cluster_records(session: Session, half: str) -> Iterator[Probe]:
    """A setting of the cluster, a role and a user."""
    session.db.cluster.change_settings({"gc.lifetime_ms": 1_200_000 if half == "log" else 900_000})
    session.db.access.add_role(half, read=[b"prices/"], write=[half.encode()])
    session.db.access.add_user(half, roles=[half])
    yield Probe("settings", [])
    yield Probe("access", [])


def write_redis_collections(session: Session, half: str) -> Iterator[Probe]:
    """Each type of collection, after a removal. The stream has a group with a pending entry."""
    writes = """
        HSET */hash a 1 b 2 c 3; HDEL */hash b; RPUSH */list a b c d; LPOP */list; LSET */list 1 x;
        SADD */set a b c; SREM */set b; ZADD */zset 2.5 a -1 b 7 c; ZREM */zset c; SADD */deleted a; DEL */deleted;
        XADD */stream 1-1 f a; XADD */stream 2-1 f b; XGROUP CREATE */stream group 0;
        XREADGROUP GROUP group reader COUNT 1 STREAMS */stream >;
        SELECT 1; SET */string other; SELECT 0"""
    reads = """
        HGETALL */hash; LRANGE */list 0 -1; SMEMBERS */set; ZRANGE */zset 0 -1 WITHSCORES; ZRANK */zset a;
        EXISTS */deleted; XRANGE */stream - +; XPENDING */stream group; SELECT 1; GET */string; SELECT 0"""
    for command in writes.replace("*", half).split(";"):
        read_redis(session, *command.split())
    for command in reads.replace("*", half).split(";"):
        yield Probe("redis", command.split())


def write_large_redis_entries(session: Session, half: str) -> Iterator[Probe]:
    """A long name, values above the limit of a key, and an absolute expiry time."""
    name = f"{half}/{'long' * 150}"
    large = pattern(600_000).hex()
    read_redis(session, "SET", name, "has a long name")
    read_redis(session, "SET", f"{half}/large", large)
    read_redis(session, "HSET", f"{half}/large-hash", "field", large)
    read_redis(session, "SET", f"{half}/exact", "expires", "PXAT", int(time.time() + long_lifetime()) * 1000 + 123)
    yield Probe("redis", ["MGET", name, f"{half}/large"])
    yield Probe("redis", ["HGETALL", f"{half}/large-hash"])
    yield Probe("expiry", [f"{half}/exact"])  # PEXPIRETIME would depend on the gateway's clock


def write_timers(session: Session, half: str) -> Iterator[Probe]:
    """Jobs with keys, and a schedule. The schedule has its own queue, whose jobs depend on the date."""
    from nokv.recipes import Queue

    timers = Queue(session.db, f"{half}/timers/".encode(), nokv.Utf8())
    timers.put("replaced", key="a", delay=long_lifetime())
    timers.put("replacement", key="a", replace=True)
    timers.put("distant", key="b", delay=long_lifetime())
    yield Probe("queue", [f"{half}/timers/", 1])

    yearly = Queue(session.db, f"{half}/yearly/".encode(), nokv.Utf8())
    yearly.schedule("report", "report", cron="0 6 1 7 *", zone="Europe/Oslo")
    yield Probe("schedules", [f"{half}/yearly/"])


SUBJECTS: Final[dict[Callable[[Session, str], Iterator[Probe]], int]] = {
    write_keys: 1,
    write_spaces: 1,
    write_redis_strings: 1,
    write_updates: 2,
    write_table: 2,
    write_queue: 2,
    write_locks: 2,
    write_cluster_records: 3,
    write_migrated_table: 4,
    write_redis_collections: 4,
    write_large_redis_entries: 5,
    write_partitioned_table: 6,
    write_timers: 7,
}
"""Each subject, and the first data format whose data set has it."""


# ---- the data set ----------------------------------------------------------------------------------------------------


def write_half(cluster: LocalCluster, half: str, data_format: int, *backup: str) -> list[Probe]:
    """Write all subjects, and make a backup with these arguments. Returns the probes, without results."""
    with probes.connected(cluster) as session:
        written = [probe for write, first in SUBJECTS.items() if first <= data_format for probe in write(session, half)]
        time.sleep(2 * SHORT_S)
        session.db.put(f"{half}/keys/last".encode(), b"written after the short lifetimes have ended")
    probes.run_command("backup", *backup, "--url", cluster.url)
    return written


def write_files(directory: Path, ports: Sequence[int], data_format: int) -> list[Probe]:
    """Write the node's data and the backups. Returns the probes, without results."""
    full, increment = str(directory / "backup"), str(directory / "increment")
    with new_node(directory, ports) as cluster:
        written = write_half(cluster, "file", data_format, full)
        assert cluster.drain() == [0], cluster.log_tails()
        cluster.start()
        cluster.wait_ready()
        written += write_half(cluster, "log", data_format, increment, "--since", full)
        cluster.nodes[0].kill()
    return [*written, Probe("regions", [])]


def new_node(directory: Path, ports: Sequence[int]) -> LocalCluster:
    """The node that writes the sample."""
    client, peer = ports
    return LocalCluster(1, probes.WORKERS, regions=2, ports=[(client, peer)], data_dir=directory, settings=SETTINGS)


def pack(directory: Path, data_set: Path) -> None:
    """Write the archive, without the node's log of events and without the owner of the files."""

    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uid = member.gid = 0
        member.uname = member.gname = ""
        return member

    with tarfile.open(data_set / probes.ARCHIVE, "w:xz") as archive:
        for name in ("topology.json", "node-1", "backup", "increment"):
            archive.add(directory / name, name, filter=anonymous)


def record(data_set: Path, written: list[Probe], ports: Sequence[int]) -> None:
    """Open the archive, and store the results of the probes. The restored backup must give the same results."""
    with tempfile.TemporaryDirectory(prefix="nokv-sample-") as name:
        directory = Path(name)
        probes.unpack(data_set, directory)
        with probes.stored_node(directory, ports) as cluster, probes.connected(cluster) as session:
            recorded = [probe._replace(result=probes.observe(session, probe)) for probe in written]
        with probes.restored_backup(directory) as cluster, probes.connected(cluster) as session:
            wrong = probes.differences(session, [one for one in recorded if one.kind not in probes.ONLY_IN_NODE])
    assert not wrong, "\n".join(["the backup differs from the node:", *wrong])
    (data_set / probes.EXPECTED).write_text("".join(f"{json.dumps(probe)}\n" for probe in recorded), encoding="utf-8")


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="for the node and the backups; may contain a node")
    parser.add_argument("ports", type=int, nargs=2, help="reserved ports for clients and peers")
    parser.add_argument("--format", type=int, help="write the subjects up to this data format")
    parser.add_argument("--into", type=Path, help="the directory of the data set; without it, only create the node")
    options = parser.parse_args()

    if options.into is None:
        with new_node(options.directory, options.ports) as cluster:
            assert cluster.drain() == [0], cluster.log_tails()
        return
    written = write_files(options.directory, options.ports, options.format)
    pack(options.directory, options.into)
    record(options.into, written, options.ports)


if __name__ == "__main__":
    main()
