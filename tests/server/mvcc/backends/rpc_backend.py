"""A backend of the scenario player on a real cluster, with real processes and sockets.

The cluster has one node and one region. All cases run on the same cluster, so each case must find no data of earlier
ones. `reset` removes the data of earlier cases with requests that any client may send, and with one start option:

1. `reset` rolls back every transaction of the last case in the whole region, which removes all locks.
2. `reset` deletes all keys at a timestamp above those of the last case, and collects garbage at this timestamp.
  With `gc.by_clients` a client may choose the safe point. No version and no rollback record remains.
3. `reset` checks with REPLICA_HASH that the region has no records.
4. The times of a case begin above all timestamps of earlier cases, so the offset grows from case to case. So a
  later case is not affected by the safe point, or by the read timestamps that the leader remembers.

Times begin one day ahead of the oracle, so that the real time has no influence. `limits.ts_ahead_ms_max` allows
timestamps that are far ahead of the oracle.
"""

from collections.abc import Iterator
from types import TracebackType
from typing import Any, Final, TypeVar

import msgspec

from nokv.mvcc.footprint import footprint_of
from nokv.proto.control import ReplicaHashReply, ReplicaHashRequest
from nokv.proto.errors import (
    DeadlineExceeded,
    EpochNotMatch,
    NotLeader,
    OutcomeUnknown,
    ServerIsBusy,
    ShuttingDown,
    StaleCommand,
    decode_error,
)
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import LATEST, TS_STEP, Ts, physical_ms, ts_of
from nokv.proto.kv import (
    REPLY_DECODERS,
    REQUEST_OF,
    DeleteRangeReply,
    DeleteRangeRequest,
    GcReply,
    GcRequest,
    GetRequest,
    KvReply,
    KvRequest,
    ResolveLockReply,
    ResolveLockRequest,
)
from nokv.proto.region import FIRST_EPOCH, Region
from nokv.testing.cluster import LocalCluster
from tests.processes.raw import NoAnswer, RawClient
from tests.server.mvcc.backends.backend import Answer, Operations
from tests.server.mvcc.scenarios.player import LostAnswer

SETTINGS: Final = {
    "gc.by_clients": True,
    "gc.interval_ms": 0,
    "limits.ts_ahead_ms_max": 1 << 50,
    "limits.lock_ttl_ms_max": (1 << 32) - 1,
}
"""Differences from a user's cluster: only clients collect garbage, at any timestamp, and timestamps may be far ahead
of the clock."""

AHEAD_MS: Final = 86_400_000
"""Time between the oracle's clock and the first case."""
GAP_MS: Final = 1000
"""Time between the last timestamp of a case and the next case. `reset` uses timestamps in between."""
RESTART_MS: Final = 1 << 44
"""The backend starts a new cluster when the times of cases reach this one (the year 2527)."""
BUSY_TRIES: Final = 200

ROUTING: Final = (NotLeader, EpochNotMatch, StaleCommand, ServerIsBusy, ShuttingDown, DeadlineExceeded)
"""Errors of requests that had no effect and that may succeed when they are repeated."""
KIND_OF: Final = {request: Kind(kind) for kind, request in REQUEST_OF.items()}

Reply = TypeVar("Reply", bound=msgspec.Struct)


class RpcBackend(Operations):
    """A `cases.Backend` on a cluster that the backend starts. The class is a context manager."""

    def __init__(self) -> None:
        self._region: Region
        self._client: RawClient
        self._top = Ts(0)
        self._transactions: set[Ts] = set()
        self._start()

    def __enter__(self) -> RpcBackend:
        return self

    def __exit__(
        self, _kind: type[BaseException] | None, _error: BaseException | None, _trace: TracebackType | None
    ) -> None:
        self._stop()

    def reset(self, case: dict[str, Any]) -> int:
        """See cases.Backend.reset, and the module's docstring."""
        try:
            if physical_ms(self._top) < RESTART_MS:
                self._clean()
            else:  # no timestamps are left above those of the last case
                self._base_ms = RESTART_MS
        except LostAnswer:
            self._base_ms = RESTART_MS
        if self._base_ms >= RESTART_MS:
            self._stop()
            self._start()
        return self._base_ms

    def ask(self, request: KvRequest) -> Answer:
        """The region leader's reply. After a routing error, the request is repeated, because such an error is no
        outcome.

        Raises:
            LostAnswer: the effect of the request is unknown.
        """
        self._remember(request)
        self._read_at_next_step(request)
        kind = KIND_OF[type(request)]
        body = encode_body(msgspec.structs.replace(request, epoch=self._region.epoch))
        for _ in range(BUSY_TRIES):
            try:
                frame = self._client.ask(kind, self._region.id, body)
            except NoAnswer as error:
                raise LostAnswer(f"{kind.name}: {error}") from error
            if frame.kind == Kind.OK:
                reply: KvReply = REPLY_DECODERS[kind].decode(frame.body)
                self._top = max(self._top, getattr(reply, "commit_ts", Ts(0)))
                return reply
            detail = decode_error(frame.body)
            if isinstance(detail, OutcomeUnknown):
                raise LostAnswer(f"{kind.name}: {detail}")
            if not isinstance(detail, ROUTING):
                return detail
            if isinstance(detail, EpochNotMatch) and detail.regions:
                self._region = detail.regions[0]
                body = encode_body(msgspec.structs.replace(request, epoch=self._region.epoch))
        raise LostAnswer(f"{kind.name}: {detail} {BUSY_TRIES} times")

    def _read_at_next_step(self, request: KvRequest) -> None:
        """If the request reads at the last timestamp of a step (TS_STEP), first read at the next timestamp.

        Otherwise writes would wait for a later timestamp of the oracle (`Proposals.note_read`), which is a day behind.
        """
        ts = footprint_of(request).read_ts
        if ts % TS_STEP == TS_STEP - 1:
            self.ask(GetRequest(FIRST_EPOCH, b"any", Ts(ts + 1)))

    # ---- the cluster ----

    def _start(self) -> None:
        self._cluster = LocalCluster(nodes=1, workers=1, regions=1, settings=SETTINGS)
        self._cluster.start()
        self._cluster.wait_ready()
        (route,) = self._cluster.routes()
        self._region = route.region
        self._client = RawClient(self._cluster.nodes[0].client_addr)
        self._base_ms = physical_ms(self._client.timestamp()) + AHEAD_MS
        self._top = Ts(0)
        self._transactions.clear()

    def _stop(self) -> None:
        self._client.__exit__(None, None, None)
        self._cluster.stop()

    # ---- cleaning up between cases ----

    def _remember(self, request: KvRequest) -> None:
        """Remember the transactions and timestamps of a request, which `reset` needs."""
        for name in request.__struct_fields__:
            value: Ts = getattr(request, name)
            if name == "ts" or name.endswith("_ts") or name == "safe_point":
                self._top = max(self._top, value if value < LATEST else Ts(0))
        start_ts: Ts = getattr(request, "start_ts", Ts(0))
        if start_ts and not isinstance(request, DeleteRangeRequest):
            self._transactions.add(start_ts)

    def _clean(self) -> None:
        """Remove all data of the last case that could affect the next one."""
        self._base_ms = max(self._base_ms, physical_ms(self._top)) + GAP_MS
        for start_ts in sorted(self._transactions):
            self._pages(ResolveLockRequest(FIRST_EPOCH, start_ts, Ts(0)), ResolveLockReply)
        delete_ts, collect_ts = ts_of(self._base_ms - 2), ts_of(self._base_ms - 1)
        self._pages(DeleteRangeRequest(FIRST_EPOCH, b"", b"", delete_ts, 1024), DeleteRangeReply)
        self._pages(GcRequest(FIRST_EPOCH, collect_ts, b"", self.gc_keys), GcReply)
        self._transactions.clear()
        records = self._records()
        assert records == 0, f"the last case has left {records} records behind"

    def _pages(self, request: ResolveLockRequest | DeleteRangeRequest | GcRequest, reply_type: type[Reply]) -> None:
        """Repeat a request that processes a limited number of keys, until all keys are processed. The timestamps of
        these requests do not raise `_top`."""
        top = self._top
        while True:
            reply: object = self.ask(request)
            assert isinstance(reply, reply_type), reply
            resume: bytes = getattr(reply, "resume")  # noqa: B009 - the three replies share only this name
            if not resume:
                break
            request = msgspec.structs.replace(request, start=resume)
        self._top = top

    def _records(self) -> int:
        """Number of records of any kind in the region."""
        return sum(page.records for page in self._hash_pages())

    def _hash_pages(self) -> Iterator[ReplicaHashReply]:
        cursor = b""
        while True:
            body = encode_body(ReplicaHashRequest(cursor))
            for _ in range(BUSY_TRIES):
                frame = self._client.ask(Kind.REPLICA_HASH, self._region.id, body)
                if frame.kind == Kind.OK:
                    break
                assert isinstance(decode_error(frame.body), ServerIsBusy)
            page = msgspec.msgpack.decode(frame.body, type=ReplicaHashReply)
            yield page
            if not page.cursor:
                return
            cursor = page.cursor
