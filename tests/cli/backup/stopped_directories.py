"""Data directories of stopped nodes with real files, which are written without processes. A dict has their keys."""

from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random
from typing import Final

from nokv.proto.frame import Kind
from nokv.proto.ids import ClusterId, StoreId, Ts, WorkerId
from nokv.proto.kv import (
    AtomicOp,
    AtomicRequest,
    DeleteRangeRequest,
    Mutation,
    MutationOp,
    OnePhaseRequest,
    PrewriteRequest,
)
from nokv.proto.region import Region
from nokv.recovery.directory import OpenPart
from nokv.recovery.replay import StoppedStore, replay
from nokv.storage.datadir import MANIFEST_PART, DataDir, DirectoryKind
from nokv.storage.disk import RealDisk
from nokv.storage.lmdb_engine.engine import LmdbEngine
from nokv.storage.raft_log import RaftLog
from nokv.storage.wal.log import SEGMENT_BYTES_MIN, Wal
from tests.server.recovery import stores

BOUNDARIES: Final = (b"", b"k0700", b"k1400", b"")
KEYS: Final = [b"k%04d" % number for number in range(2000)]
PARTS: Final = (MANIFEST_PART, "worker-00", "worker-01")


class Nodes:
    """Stores 1 to `count` with replicas of three regions, of which worker 1 has the last. Use it in a `with` block."""

    def __init__(self, root: Path, count: int = 1) -> None:
        ids = range(1, count + 1)
        self.regions: Final = [stores.region(at + 1, *BOUNDARIES[at : at + 2], stores=ids) for at in range(3)]
        self.paths: Final = [root / f"node-{id_}" for id_ in ids]
        self.model: Final[dict[bytes, bytes]] = {}
        self._files: Final = ExitStack()
        self._parts: Final = [self._open(path, id_) for id_, path in zip(ids, self.paths, strict=True)]
        self.stores: Final = [
            stores.Store(id_, self.regions, self.regions[2:], parts=parts)
            for id_, parts in zip(ids, self._parts, strict=True)
        ]
        self._ts = stores.at(0)

    def __enter__(self) -> Nodes:
        return self

    def __exit__(self, *_exc: object) -> None:
        self._files.close()

    def _open(self, path: Path, store_id: int) -> list[OpenPart]:
        parts = []
        kinds = (DirectoryKind.NODE, DirectoryKind.MANIFEST, DirectoryKind.WORKER, DirectoryKind.WORKER)
        for name, holds in zip(("", *PARTS), kinds, strict=True):
            with closing(DataDir.open(path / name, holds)) as directory:
                directory.claim(ClusterId(7), StoreId(store_id))
        for name in PARTS:
            for directory_name in ("lmdb", "wal"):
                (path / name / directory_name).mkdir(exist_ok=True)
            engine = self._files.enter_context(closing(LmdbEngine(path / name / "lmdb")))
            wal = Wal(RealDisk(path / name / "wal"), segment_bytes=SEGMENT_BYTES_MIN)
            parts.append(OpenPart(engine, self._files.enter_context(closing(wal))))
        return parts

    def region_of(self, key: bytes) -> Region:
        return next(region for region in self.regions if region.covers(key))

    def next_ts(self) -> Ts:
        self._ts = Ts(self._ts + 64)
        return self._ts

    def log(self, region: Region, *data: bytes) -> None:
        for store in self.stores:
            store.log(region, *data)

    def checkpoint(self, *, compact: bool = False) -> None:
        """Apply all entries to the databases."""
        for manifest, *workers in self._parts:
            for replica in replay(StoppedStore(manifest, {WorkerId(at): one for at, one in enumerate(workers)})):
                log = RaftLog(workers[replica.worker_id].wal, replica.region.id)
                if compact and replica.applied >= log.first_index():
                    log.compact(replica.applied)
        for store in self.stores:
            store.sync()

    def write(self, pairs: dict[bytes, bytes | None]) -> None:
        """Commit keys of one region in one phase."""
        region = self.region_of(min(pairs))
        self.log(region, self._one_phase(region, pairs))

    def _one_phase(self, region: Region, pairs: dict[bytes, bytes | None]) -> bytes:
        mutations = []
        for key, value in sorted(pairs.items()):
            mutations.append(Mutation(MutationOp.DELETE if value is None else MutationOp.PUT, key, value or b""))
            self.model.pop(key, None)
            if value is not None:
                self.model[key] = value
        ts = self.next_ts()
        return stores.entry(region, Kind.KV_ONE_PHASE, OnePhaseRequest(region.epoch, tuple(mutations), ts), ts)

    def leave_locks(self, primary: bytes, secondary: bytes, *, commit_primary: bool) -> None:
        """Write a transaction whose client has died. The keys must not be written again."""
        ts = self.next_ts()
        for key in (primary, secondary):
            region = self.region_of(key)
            request = PrewriteRequest(region.epoch, (Mutation(MutationOp.PUT, key, key * 60),), primary, ts, 3000)
            self.log(region, stores.entry(region, Kind.KV_PREWRITE, request, ts))
        if commit_primary:
            self.log(self.region_of(primary), stores.commit(self.region_of(primary), primary, ts))
            self.model.update({primary: primary * 60, secondary: secondary * 60})

    def write_randomly(self, random: Random, entries: int) -> None:
        """Write entries of several kinds to each region. Some depend on the earlier values."""
        for region in self.regions:
            keys = list(filter(region.covers, KEYS))
            self.log(region, *(self._random_entry(random, region, keys) for _ in range(entries)))

    def _random_entry(self, random: Random, region: Region, keys: Sequence[bytes]) -> bytes:
        choice = random.random()
        at = random.randrange(len(keys) - 5)
        key = keys[at]
        if choice < 0.2:
            self.model[key] = self.model.get(key, b"") + b"+"
            ts = self.next_ts()
            return stores.entry(region, Kind.KV_ATOMIC, AtomicRequest(region.epoch, AtomicOp.APPEND, key, b"+", ts), ts)
        if choice < 0.25:
            for deleted in keys[at : at + 5]:
                self.model.pop(deleted, None)
            ts = self.next_ts()
            request = DeleteRangeRequest(region.epoch, key, keys[at + 5], ts, 100)
            return stores.entry(region, Kind.KV_DELETE_RANGE, request, ts)
        sizes = random.choices((0, 40, 400, 6000), (5, 85, 8, 2), k=10)
        values = [random.randbytes(size) or None for size in sizes]
        return self._one_phase(region, dict(zip(random.sample(keys, 10), values, strict=True)))
