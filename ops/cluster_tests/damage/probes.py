"""The requests that provoke damage and measure its effect. They run in parallel and give up soon, because a damaged
node may never answer."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Final

import nokv
from nokv.backup.dump import back_up
from nokv.node.scrubs import ClusterScrub
from nokv.proto.region import Region
from nokv.testing.cluster import LocalCluster

CALL_S: Final = 1.0
"""The timeout of a request."""
CHUNK_KEYS: Final = 50
SAMPLE_KEYS: Final = 12


class Probes:
    """The requests of one round. `model` follows the acknowledged writes. `suspects` are keys near the damage."""

    def __init__(
        self,
        cluster: LocalCluster,
        db: nokv.AsyncClient,
        model: dict[bytes, bytes],
        suspects: Sequence[bytes],
        random: Random,
    ) -> None:
        self._cluster: Final = cluster
        self._db: Final = db
        self._model: Final = model
        self._suspects: Final = suspects
        self._random: Final = random
        self._attempted: Final = set[tuple[bytes, bytes]]()
        """The failed writes, which may still take effect."""
        self.has_wrong_answer = False

    def expected(self, found: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
        """The model, with those failed writes that `found` has."""
        return self._model | {key: value for key, value in self._attempted if found.get(key) == value}

    def provocations(self, backups: Path) -> dict[str, Callable[[], Awaitable[object]]]:
        """The ways in which a node can meet damage, by name."""
        return {
            "reads": lambda: self._read_chunks(sorted(self._model), CHUNK_KEYS),
            "writes": self._write_some,
            "backup": lambda: self._back_up(backups / str(time.monotonic_ns())),
            "scrub": lambda: asyncio.to_thread(self._scrub),
        }

    async def wait_until_served(self, regions: Iterable[Region], timeout_s: float) -> list[Region]:
        """Wait until each region has returned all its keys and accepted a write. Returns the regions that have not."""
        deadline = time.monotonic() + timeout_s
        waiting = list(regions)
        while waiting:
            served = await asyncio.gather(*map(self._serves, waiting))
            waiting = [region for region, has_served in zip(waiting, served, strict=True) if not has_served]
            if time.monotonic() >= deadline or any(node.has_ended() for node in self._cluster.nodes):
                break
            await asyncio.sleep(0.05)
        return waiting

    async def wait_for_any(self, keys: Collection[bytes], timeout_s: float) -> None:
        """Wait until the cluster returns any of some keys, so that a restart does not count as a loss."""
        sample = self._random.sample(sorted(keys), min(len(keys), SAMPLE_KEYS))
        deadline = time.monotonic() + timeout_s
        while sample and time.monotonic() < deadline and not await self._read_chunks(sample, 1):
            await asyncio.sleep(0.05)

    async def readable(self, keys: Collection[bytes], regions: Iterable[Region]) -> set[bytes]:
        """The keys that the cluster returns with their right values."""

        async def in_region(own: list[bytes]) -> set[bytes]:
            found = await self._read_chunks(own, CHUNK_KEYS)
            if found:
                for size in (CHUNK_KEYS // 5, 1):
                    found |= await self._read_chunks([key for key in own if key not in found], size)
            return found

        parts = await asyncio.gather(*(in_region(sorted(filter(region.covers, keys))) for region in regions))
        return set[bytes]().union(*parts)

    async def _serves(self, region: Region) -> bool:
        keys = sorted(filter(region.covers, self._model))
        return len(await self._read(keys)) == len(keys) and await self._write(keys[len(keys) // 2])

    async def _read_chunks(self, keys: Sequence[bytes], size: int) -> set[bytes]:
        chunks = await asyncio.gather(*(self._read(keys[at : at + size]) for at in range(0, len(keys), size)))
        return set[bytes]().union(*chunks)

    async def _read(self, keys: Sequence[bytes]) -> set[bytes]:
        """The keys that one request returns with their right values."""
        before = {key: self._model[key] for key in keys}
        try:
            found = await self._db.get_many(keys)
        except nokv.NokvError:
            return set()
        right = {
            key
            for key in keys
            if found.get(key) in (before[key], self._model[key]) or (key, found.get(key)) in self._attempted
        }
        self.has_wrong_answer |= len(right) < len(keys)
        return right

    async def _write_some(self) -> None:
        keys = self._random.sample(sorted(self._model), SAMPLE_KEYS)
        keys += self._random.sample(self._suspects, min(len(self._suspects), 2))
        await asyncio.gather(*map(self._write, set(keys)))

    async def _write(self, key: bytes) -> bool:
        write = (key, self._random.randbytes(40))
        self._attempted.add(write)
        try:
            await self._db.put(*write)
        except nokv.NokvError:
            return False
        self._model[key] = write[1]
        self._attempted.remove(write)
        return True

    async def _back_up(self, path: Path) -> None:
        with suppress(nokv.NokvError, ExceptionGroup, TimeoutError):
            async with asyncio.timeout(2 * CALL_S):
                await back_up(self._db, path)

    def _scrub(self) -> None:
        running = {node.store_id: node.address for node in self._cluster.nodes if node.is_running()}
        ClusterScrub(self._cluster.admin, running).run(lambda one: one.has_ended, timeout_s=CALL_S)
