"""The data of the bulk load, and how a layout of regions distributes them.

The sizes of regions are calculated from their ranges, so the checks do not depend on the sizes that the nodes report.
"""

import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from random import Random
from typing import Final

from msgspec import Struct

import nokv
from nokv.proto.region import PeerRole, Region
from ops.cluster_tests.program import Log

MB: Final = 1_000_000
PAIR_BYTES: Final = 250
KEY_FORMAT: Final = b"user:%010d"
VALUE_BYTES: Final = PAIR_BYTES - len(KEY_FORMAT % 0)
NOISE_OFFSETS: Final = 1_000_003
NOISE: Final = Random(0).randbytes(NOISE_OFFSETS + VALUE_BYTES)
LOAD_TIMEOUT_S: Final = 60.0
PROGRESS_S: Final = 10.0
"""Time between two lines of progress."""
SAMPLE_KEYS: Final = 50_000
KEYS_PER_READ: Final = 500


def key_of(number: int) -> bytes:
    """Keys in the order of their numbers."""
    return KEY_FORMAT % number


def value_of(number: int) -> bytes:
    """Random bytes that every process can compute."""
    offset = number * VALUE_BYTES % NOISE_OFFSETS
    return NOISE[offset : offset + VALUE_BYTES]


def load(url: str, keys: int, log: Log) -> float:
    """Write the keys with the numbers below `keys`. Returns the speed in MB per second."""
    began = logged = time.monotonic()

    def speed(written: int) -> float:
        return written * PAIR_BYTES / MB / (time.monotonic() - began)

    def show(written: int) -> None:
        nonlocal logged
        if time.monotonic() - logged >= PROGRESS_S or written == keys:
            logged = time.monotonic()
            log(f"loaded {written * PAIR_BYTES / MB:,.0f} MB, {speed(written):.1f} MB/s")

    with nokv.Client(url, timeout=LOAD_TIMEOUT_S) as db:
        db.loader((key_of(number), value_of(number)) for number in range(keys)).run(on_progress=show)
    return speed(keys)


def wrong_in_sample(db: nokv.Client, keys: int) -> int:
    """Read about SAMPLE_KEYS of the loaded keys, at equal distances. Returns how many are missing or wrong."""
    numbers = range(0, keys, max(1, keys // SAMPLE_KEYS))
    wrong = 0
    for at in range(0, len(numbers), KEYS_PER_READ):
        wanted = {key_of(number): value_of(number) for number in numbers[at : at + KEYS_PER_READ]}
        found = db.get_many(wanted)
        wrong += sum(found.get(key) != value for key, value in wanted.items())
    return wrong


class Distribution(Struct, frozen=True):
    """Where the loaded keys and values are. Sizes are MB."""

    regions: int
    largest_region_mb: float
    incomplete_regions: int
    """Regions that do not have exactly the wanted number of replicas, or have a replica that does not vote."""
    nodes_mb: tuple[float, ...]
    """The voting replicas of each node."""

    def is_even(self, difference_max: float) -> bool:
        """Whether the fullest node exceeds the emptiest node by at most this share of the emptiest node's bytes."""
        return max(self.nodes_mb) <= min(self.nodes_mb) * (1 + difference_max)

    def describe(self) -> str:
        """One line."""
        nodes = " ".join(f"{size:,.0f}" for size in self.nodes_mb)
        regions = f"{self.regions} regions, {self.incomplete_regions} incomplete"
        return f"{regions}, largest {self.largest_region_mb:,.0f} MB; nodes {nodes} MB"


def distribution(regions: Sequence[Region], keys: int, store_ids: Sequence[int], replicas: int) -> Distribution:
    """The distribution of `keys` loaded keys, if each region should have `replicas` replicas."""
    numbers = range(keys)
    nodes: Counter[int] = Counter()
    largest = incomplete = 0
    for region in regions:
        end = bisect_left(numbers, region.end, key=key_of) if region.end else keys
        size = (end - bisect_left(numbers, region.start, key=key_of)) * PAIR_BYTES
        voters = [peer.store_id for peer in region.peers if peer.role is PeerRole.VOTER]
        largest = max(largest, size)
        incomplete += not len(voters) == len(region.peers) == replicas
        nodes.update(dict.fromkeys(voters, size))
    return Distribution(len(regions), largest / MB, incomplete, tuple(nodes[id_] / MB for id_ in store_ids))
