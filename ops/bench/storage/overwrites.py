"""`python ops/bench/storage/overwrites.py`: checks that garbage collection keeps up with overwrites beside unchanged
keys.

A node is loaded, and a few keys that are scattered among the others are then overwritten at a constant rate. The exit
code is 1 if the data file grows after three times `gc.lifetime_ms`, or if more old versions are left than that time
produces. All other settings have their defaults. The default size needs about 3 GB of disk space and ten minutes.
"""

import argparse
import sys
import time
from itertools import cycle, islice
from typing import Final, NamedTuple

import nokv
from nokv.testing.cluster import LocalCluster

VALUE: Final = bytes(100)
VERSION_BYTES: Final = len(VALUE) + 35
"""Stored size of a version, with its key."""
BATCH_KEYS: Final = 100
GROWING_LIFETIMES: Final = 3
SAMPLES_PER_LIFETIME: Final = 2


class Sample(NamedTuple):
    """The sizes after a number of overwrites."""

    writes: int
    file_bytes: int
    data_bytes: int


def key_of(number: int) -> bytes:
    """The key with a number."""
    return b"user:%010d" % number


def sample(cluster: LocalCluster, writes: int) -> Sample:
    """Measure the data file, and the records in it."""
    (file,) = cluster.data_root.glob("*/worker-*/lmdb/data.mdb")
    loads = cluster.status(cluster.nodes[0]).loads
    return Sample(writes, file.stat().st_size, sum(max(load.size_bytes, 0) for load in loads))


def overwrite(cluster: LocalCluster, db: nokv.Client, options: argparse.Namespace) -> list[Sample]:
    """Overwrite the hot keys, and print the samples."""
    hot = cycle([key_of(number * options.keys // options.hot) for number in range(options.hot)])
    samples, writes, began = [sample(cluster, 0)], 0, time.monotonic()
    print("lifetimes  overwrites  file MB  records MB")
    for number in range(1, options.lifetimes * SAMPLES_PER_LIFETIME + 1):
        lifetimes = number / SAMPLES_PER_LIFETIME
        while (elapsed_s := time.monotonic() - began) < lifetimes * options.lifetime_s:
            time.sleep(max(writes / options.rate - elapsed_s, 0))
            batch = dict.fromkeys(islice(hot, BATCH_KEYS), VALUE)
            db.put_many(batch)
            writes += len(batch)
        samples.append(last := sample(cluster, writes))
        print(f"{lifetimes:9.1f} {writes:11,} {last.file_bytes / 1e6:8.0f} {last.data_bytes / 1e6:11.1f}", flush=True)
    return samples


def main() -> int:
    """Run the check, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=10_000_000, help="keys that are loaded")
    parser.add_argument("--hot", type=int, default=1000, help="keys that are overwritten")
    parser.add_argument("--rate", type=int, default=5000, help="overwrites per second")
    parser.add_argument("--lifetime-s", type=int, default=60, help="gc.lifetime_ms, in seconds")
    parser.add_argument("--lifetimes", type=int, default=6, help="duration of the overwrites")
    options = parser.parse_args()
    if min(vars(options).values()) < 1 or options.lifetimes <= GROWING_LIFETIMES:
        parser.error(f"all values must be positive, and --lifetimes above {GROWING_LIFETIMES}")
    settings = {"gc.lifetime_ms": options.lifetime_s * 1000}
    with LocalCluster(nodes=1, workers=1, settings=settings, fixed_layout=False) as cluster:
        cluster.wait_ready()
        with nokv.Client(cluster.url, timeout=120) as db:
            db.loader((key_of(number), VALUE) for number in range(options.keys)).run()
            samples = overwrite(cluster, db, options)
    limit = GROWING_LIFETIMES * SAMPLES_PER_LIFETIME
    grown_bytes = max(one.file_bytes for one in samples) - max(one.file_bytes for one in samples[: limit + 1])
    old_versions = samples[-1].data_bytes // VERSION_BYTES - options.keys
    print(f"growth after {GROWING_LIFETIMES} lifetimes: {grown_bytes:,} bytes; old versions left: {old_versions:,}")
    return int(grown_bytes > 0 or old_versions > samples[-1].writes - samples[-1 - limit].writes)


if __name__ == "__main__":
    sys.exit(main())
