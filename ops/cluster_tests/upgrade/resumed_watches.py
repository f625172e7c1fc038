"""A watch that resumes after a downgrade to the last release and a new upgrade gets every change.

Watches skip keys by the summaries of the engine's buckets, which version 0.8 does not maintain. One node is loaded with
this checkout, so that it has many buckets with summaries. The release then changes keys in a few of the buckets, also
with TTLs. After the new upgrade, watches resume from before and after these writes: at once, and again when the node
has rebuilt its summaries.

The run passes if each watch returns exactly the changes since its position, and the watches soon skip most keys again.
The run is skipped if the git history does not have the release.
"""

import time
import urllib.request
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from msgspec import Struct

import nokv
from nokv.testing.cluster import ClusterError, LocalCluster
from ops.cluster_tests.load import SHOWN, WAIT_S
from ops.cluster_tests.program import Log, Program
from ops.cluster_tests.upgrade.rolling import HOLD_VARIABLE, Version, extract, restart
from ops.release.commits import LAST_RELEASE

PREFIX: Final = b"key/"
CHANGED_SHARE: Final = 0.1
"""The release writes only to this share of the keys, so that other pages of buckets can keep their summaries."""
SEARCHED_SHARE_MAX: Final = 0.3
"""A watch that scans a larger share of the keys has not used summaries."""
WRITES: Final = 5
"""Number of writes of each kind. They are few, so that some buckets get only one kind."""
TTL_S: Final = 3.0
SEARCHED_METRIC: Final = b"nokv_watch_searched_records_total"
METRICS_S: Final = 2.0
"""Time after which the metrics of a node include a search."""

Event = tuple[str, bytes]
"""The kind and the key of a change."""


class Options(Struct, frozen=True):
    """Options of a run."""

    release: str = LAST_RELEASE
    keys: int = 300_000
    seed: int = 1


class Report(Struct):
    """The result of a run."""

    searched: list[int] = []
    """Number of scanned records in each round of watches after the new upgrade."""
    findings: list[str] = []

    @property
    def passed(self) -> bool:
        """Whether nothing was wrong."""
        return not self.findings


class Resume(NamedTuple):
    """A position, and the changes that a watch must return from there."""

    name: str
    position: int
    events: list[Event]


def _key(number: int) -> bytes:
    return PREFIX + b"%08d" % number


def _write(db: nokv.Client, before: int, options: Options) -> list[Resume]:
    """Put and delete random keys, and return when the values with a TTL have expired. Nothing has changed since
    `before`."""
    numbers = Random(options.seed).sample(range(round(options.keys * CHANGED_SHARE)), 3 * WRITES)
    keys = list(map(_key, numbers))
    overwritten = keys[:WRITES]
    deleted = keys[WRITES : 2 * WRITES]
    expiring = keys[2 * WRITES :]

    for key in overwritten:
        db.put(key, b"changed")
    for key in deleted:
        db.delete(key)
    db.put_many(dict.fromkeys(expiring, b"expires"), ttl=TTL_S)
    after = db.now()
    time.sleep(TTL_S)

    writes = [("put", key) for key in overwritten + expiring] + [("delete", key) for key in deleted]
    expiries = [("expire", key) for key in expiring]
    return [Resume("before the downgrade", before, writes + expiries), Resume("after the writes", after, expiries)]


def _events_since(db: nokv.Client, position: int) -> list[Event]:
    """The changes from a position until now."""
    events: list[Event] = []
    until = db.now()
    with db.watch(prefix=PREFIX, since=position, progress=True) as changes, nokv.deadline(WAIT_S):
        while changes.position < until:
            change = next(changes)
            if change.kind != "progress":
                events.append((change.kind, change.key))
    return events


def _check_until_summarised(cluster: LocalCluster, resumes: list[Resume], keys: int) -> Report:
    """Run the watches at least twice, and until they skip most keys. Raises ClusterError if they never do."""
    report = Report()
    deadline = time.monotonic() + WAIT_S
    with nokv.Client(cluster.url, timeout=WAIT_S) as db:
        while time.monotonic() < deadline:
            for resume in resumes:
                events = _events_since(db, resume.position)
                if sorted(events) != sorted(resume.events):
                    different = sorted(set(events) ^ set(resume.events))[:SHOWN]
                    report.findings.append(f"a watch from {resume.name} has {len(events)} changes; wrong: {different}")

            time.sleep(METRICS_S)
            report.searched.append(_searched(cluster) - sum(report.searched))
            if len(report.searched) > 1 and report.searched[-1] <= SEARCHED_SHARE_MAX * keys:
                return report
    raise ClusterError(f"the watches still search after {WAIT_S:g} s; scanned records: {report.searched}")


def _searched(cluster: LocalCluster) -> int:
    """The number of records that watches have scanned since the start of the node."""
    with urllib.request.urlopen(f"http://{cluster.nodes[0].http_addr}/metrics", timeout=WAIT_S) as reply:
        return round(sum(float(line.split()[-1]) for line in reply if line.startswith(SEARCHED_METRIC)))


def run(options: Options, *, log: Log) -> Report:
    """Run on a new cluster. Raises ClusterError and Skipped."""
    with TemporaryDirectory(prefix="nokv-downgrade-") as temporary:
        extract(options.release, Path(temporary))
        old = Version("old", Path(temporary))
        new = Version("new", Path(nokv.__file__).parents[1])
        cluster = LocalCluster(nodes=1, workers=1, regions=1, http=True)
        (node,) = cluster.nodes
        old.install_on(node)  # the cluster must have a data format that the release knows
        node.environ[HOLD_VARIABLE] = "true"

        with cluster:
            restart(cluster, node, new)
            with nokv.Client(cluster.url, timeout=WAIT_S) as db:
                db.loader((_key(number), b"") for number in range(options.keys)).run()
                loaded = Resume("the end of the load", db.now(), [])
            findings = _check_until_summarised(cluster, [loaded], options.keys).findings

            log("downgrade")
            restart(cluster, node, old)
            with nokv.Client(cluster.url, timeout=WAIT_S) as db:
                resumes = _write(db, loaded.position, options)

            log("upgrade")
            restart(cluster, node, new)
            report = _check_until_summarised(cluster, resumes, options.keys)
            report.findings += findings + cluster.complaints()
    return report


PROGRAM: Final = Program(
    "nokv.resumed-watches.v1", Options, run, __doc__, {"release": {"help": "commit of the old version"}}
)
