"""Helpers of these tests: they wait for conditions, find regions, and run nodes that are expected to end."""

import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from typing import TypeVar

import nokv
from nokv.node.admin import AdminError
from nokv.proto.region import Region
from nokv.testing.cluster import ClusterError, LocalCluster

POLL_S = 0.02
TIMEOUT_S = 60.0
"""Long enough for a slow machine. Conditions usually hold at once."""
HEARTBEATS_S = 2.5
"""Within this time, the heartbeats of all workers have arrived."""
FREQUENT_CHECKPOINTS = {"storage.checkpoint_ms": 100}
"""Settings for tests that wait for a checkpoint."""

T = TypeVar("T")


def wait_for[T](find: Callable[[], T | None], what: str, timeout_s: float = TIMEOUT_S, *, every_s: float = POLL_S) -> T:
    """The first result of `find` that is true. If a node does not answer, there is no result yet."""
    silent: Exception | None = None
    began = time.monotonic()
    while True:
        try:
            if found := find():
                return found
        except (AdminError, ClusterError) as error:
            silent = error
        assert time.monotonic() - began < timeout_s, f"waited {timeout_s:g} s for {what}; last silence: {silent}"
        time.sleep(every_s)


def wait_until(
    holds: Callable[[], object], what: str, timeout_s: float = TIMEOUT_S, *, every_s: float = POLL_S
) -> float:
    """Like `wait_for`, but returns the seconds until a condition held."""
    began = time.monotonic()
    wait_for(holds, what, timeout_s, every_s=every_s)
    return time.monotonic() - began


def settled[T](read: Callable[[], T]) -> T:
    """The counts that nodes report, as soon as their heartbeats include everything that was done until now."""
    seen: list[T] = []

    def is_unchanged() -> bool:
        seen.append(read())
        return seen[-1:] == seen[-2:-1]

    wait_until(is_unchanged, "heartbeats with the same counts", every_s=HEARTBEATS_S)
    return seen[-1]


def retry(act: Callable[[], object], timeout_s: float = TIMEOUT_S) -> float:
    """Repeat a call while it raises a NokvError. Returns the seconds until it succeeded."""
    began = time.monotonic()
    while True:
        try:
            act()
        except nokv.NokvError:
            if time.monotonic() - began >= timeout_s:
                raise
            time.sleep(POLL_S)
        else:
            return time.monotonic() - began


def region_at(cluster: LocalCluster, key: bytes) -> Region:
    """The region of a key, as soon as the directory contains all regions."""

    def only_owner() -> Region | None:
        owners = [route.region for route in cluster.routes() if route.region.covers(key)]
        return owners[0] if len(owners) == 1 else None

    return wait_for(only_owner, "the directory to know who owns a key")


def start_and_wait(*arguments: str, environ: Mapping[str, str] | None = None) -> subprocess.CompletedProcess[str]:
    """Run a `nokv-node start` that is expected to end by itself."""
    command = [sys.executable, "-m", "nokv.cli.node", "start", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=90, check=False, env=environ)
