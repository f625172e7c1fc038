"""Decides when a worker is scrubbed, and runs the scrub: first the check of its files, and then a comparison of each
of its replicas.

A scrub begins on request, when the oldest check is about `schedule.scrub_interval_s` old, and soon after a crash. The
scrub ends only when all replicas that the worker has at that time were compared. So a split, a merge or an election
cannot leave keys unchecked.
"""

from collections import deque
from collections.abc import Callable, Generator
from functools import partial
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from nokv.events import maintenance
from nokv.proto.formats import SERVING_FORMAT
from nokv.proto.frame import DECODE_ERRORS, Frame, Kind, encode, encode_body
from nokv.proto.ids import Incarnation, RegionId, StoreId, WorkerId
from nokv.proto.replication.scrub import (
    MESSAGE_DECODER,
    ComparisonWanted,
    Difference,
    PageReply,
    PageRequest,
    ScrubMessage,
    ScrubStatus,
)
from nokv.storage.engine import ColumnFamily, CorruptionError, Engine, decode_stored, without_remedy
from nokv.storage.keys import SCRUB_KEY
from nokv.storage.wal.log import Wal
from nokv.workers.base.change_tracker import Change
from nokv.workers.base.effects import Effects
from nokv.workers.base.jobs import Job
from nokv.workers.base.pacing import NOTHING_DUE_MS, Pace
from nokv.workers.region_host import RegionHost
from nokv.workers.replica.replica import Replica
from nokv.workers.scrub.comparisons import Comparisons
from nokv.workers.scrub.participant import Participant
from nokv.workers.state.stored_state import write_difference

START_DELAY_MS: Final = 60_000
"""Time after its start in which a worker begins no scrub by itself, so that its replicas catch up first."""
EARLY_PERCENT_MAX: Final = 10
"""A scrub is early by a random part of the interval, so that workers do not all read their files at once."""
SHARED_PERCENT: Final = 20
"""A periodic scrub reuses comparisons that other stores have requested, if their age is at most this percentage of the
scrub interval.
"""
WISH_EVERY_MS: Final = 500
WISHES_MAX: Final = 64
"""Maximum number of replicas that ask their leaders for a comparison in each WISH_EVERY_MS."""
REQUESTS_MAX: Final = 8
"""Number of operators' scrub requests whose ids a worker remembers. Each heartbeat contains these ids."""


class ScrubRecord(Struct, array_like=True, frozen=True):
    """What a worker stores about its scrubs."""

    wall_ms: int
    """Time of the oldest check of the last scrub.

    If `is_checked` is False, there was no scrub yet, and this is the time since which scrubs are possible.
    """
    is_checked: bool = False
    is_due_at_start: bool = True
    """Whether a scrub is due after the next start. Only an orderly stop clears this field, so it reveals a crash."""


class Scrub:
    """A scrub in progress. Comparisons that began from `since_ms` on count for it."""

    def __init__(self, began_ms: int, since_ms: int, file_check: Generator[None]) -> None:
        self.began_ms: Final = began_ms
        self.since_ms: Final = since_ms
        self.file_check: Generator[None] | None = file_check
        """The running check of the files, or None after the files have passed it."""


class Scrubber(Job):
    """The scrub of one worker. Times are monotonic milliseconds, `wall_ms` is milliseconds since the epoch."""

    def __init__(
        self,
        store_id: StoreId,
        worker_id: WorkerId,
        incarnation: Incarnation,
        host: RegionHost,
        engine: Engine,
        wal: Wal,
        damage_found: Callable[[CorruptionError], None],
    ) -> None:
        self._store_id: Final = store_id
        self._worker_id: Final = worker_id
        self._host: Final = host
        self._engine: Final = engine
        self._wal: Final = wal
        self._damage_found: Final = damage_found
        self._pace: Final = Pace(host.pacer, partial(self._share, "check"))
        compare_pace = Pace(host.pacer, partial(self._share, "compare"))
        self._participant: Final = Participant(store_id, host, engine, self._send, compare_pace)
        self._comparisons: Final = Comparisons(store_id, incarnation, host, self._send)
        self._changes: Final = host.tracker.subscribe(Change.STATUS, Change.STOPPED)
        self._started_ms: Final = host.pacer.clock_ms()
        self._early_percent: Final = incarnation % EARLY_PERCENT_MAX

        stored = engine.get(ColumnFamily.META, SCRUB_KEY)
        self._stored = None if stored is None else decode_stored(stored, ScrubRecord, "record of the scrub")
        self._record = self._stored
        """The current record, or None until the cluster has the data format for scrubs."""
        self._has_crashed = self._stored is not None and self._stored.is_due_at_start
        self._scrub: Scrub | None = None
        self._running: Final[deque[int]] = deque(maxlen=REQUESTS_MAX)
        self._finished: Final[deque[int]] = deque(maxlen=REQUESTS_MAX)
        self._differences: Final[dict[RegionId, Difference]] = {}
        self._wishes: list[Replica] = []
        self._next_wish_ms = 0
        self._file_steps = 0

    def _share(self, kind: str) -> float:
        return self._host.pacer.scrub_share(kind, is_requested=bool(self._running))

    def status(self) -> ScrubStatus | None:
        """The state for the manifest, or None if the worker cannot be scrubbed yet and has nothing to report."""
        if self._record is None and not self._differences and not self._host.state.findings.is_damaged:
            return None
        meter = self._host.meter
        return ScrubStatus(
            age_ms=meter.scrub_age_ms,
            is_checked=self._record is not None and self._record.is_checked,
            running=tuple(self._running),
            finished=tuple(self._finished),
            steps=self._file_steps + self._participant.later_pages + meter.scrub_comparisons,
            is_damaged=self._host.state.findings.is_damaged,
            differences=tuple(self._differences.values()),
        )

    # ---- beginning and end -------------------------------------------------------------------------------------------

    def request(self, request_id: int, now_ms: int) -> None:
        """Begin a scrub for an operator.

        A scrub in progress begins again, because its checks are older than the request.
        """
        if self._record is not None and request_id not in self._running and request_id not in self._finished:
            self._running.append(request_id)
            self._begin(now_ms, now_ms, "an operator has requested it")

    def tick(self, now_ms: int, wall_ms: int) -> None:
        """Begin and end scrubs, and store what has changed."""
        if self._host.checkpoint.blocks_engine or self._host.state.findings.is_damaged:
            return
        if self._changes.changed:
            self._follow_replicas()
        if self._host.state.data_format < SERVING_FORMAT:
            return  # other nodes may not understand the messages of a scrub
        if now_ms >= self._next_wish_ms and (self._scrub is not None or self._differences):
            self._ask_for_comparisons(now_ms, wall_ms)
        record = self._record or ScrubRecord(wall_ms)
        self._record = ScrubRecord(min(record.wall_ms, wall_ms), record.is_checked)
        self._store()
        self._host.meter.scrub_age_ms = wall_ms - self._record.wall_ms
        if self._scrub is None:
            self._begin_if_due(now_ms)

    def stop(self) -> None:
        """Record an orderly stop, ahead of the last checkpoint. No tick may follow."""
        if self._record is not None:
            self._record = replace(self._record, is_due_at_start=self._has_crashed)
            self._host.jobs.add(self)

    def _store(self) -> None:
        if self._record is not None and self._record != self._stored and not self._host.state.findings.is_damaged:
            self._engine.put(ColumnFamily.META, SCRUB_KEY, encode_body(self._record))
            self._stored = self._record

    def _begin_if_due(self, now_ms: int) -> None:
        interval_ms = self._host.config.schedule.scrub_interval_s * 1000
        if not interval_ms or now_ms - self._started_ms < min(START_DELAY_MS, interval_ms):
            return
        if self._has_crashed or self._host.meter.scrub_age_ms >= interval_ms * (100 - self._early_percent) / 100:
            cause = (
                "the worker's last stop was a crash" if self._has_crashed else "it is due by schedule.scrub_interval_s"
            )
            self._begin(now_ms, now_ms - int(min(now_ms, interval_ms * SHARED_PERCENT / 100)), cause)

    def _begin(self, now_ms: int, since_ms: int, cause: str) -> None:
        self._host.journal.add(maintenance.SCRUB_BEGUN, worker=self._worker_id, cause=cause)
        self._abandon()
        self._scrub = Scrub(now_ms, since_ms, self._check_files())
        self._host.meter.scrubbing = 1
        self._host.jobs.add(self)

    def _check_files(self) -> Generator[None]:
        yield from self._engine.check_file()
        yield from self._wal.check()

    def _abandon(self) -> None:
        if self._scrub is not None and self._scrub.file_check is not None:
            self._scrub.file_check.close()
        self._scrub = None
        self._host.meter.scrubbing = 0

    def _end(self) -> None:
        self._abandon()
        self._finished.extend(self._running)
        self._running.clear()

    def _complete(self, scrub: Scrub, now_ms: int, wall_ms: int) -> None:
        compared = [one.began_ms for one in self._participant.completed.values() if one.began_ms >= scrub.since_ms]
        oldest_ms = min([scrub.began_ms, *compared])
        self._record = ScrubRecord(wall_ms - (now_ms - oldest_ms), is_checked=True)
        self._has_crashed = False
        self._host.meter.scrubs += 1
        self._host.journal.add(
            maintenance.SCRUB_ENDED,
            worker=self._worker_id,
            duration_ms=now_ms - scrub.began_ms,
            bytes=self._host.meter.file_bytes + self._host.meter.wal_bytes,
            replicas=len(self._host.replicas),
            differing=len(self._differences),
        )
        self._end()

    # ---- replicas ----------------------------------------------------------------------------------------------------

    def _follow_replicas(self) -> None:
        """Store and report the differences that replicas have learned of."""
        for region_id in tuple(self._changes.changed):
            replica = self._host.replicas.get(region_id)
            known = self._differences.pop(region_id, None)
            if replica is None:
                self._participant.forget(region_id)
                continue
            if replica.difference != known:
                write_difference(self._engine, region_id, replica.difference)
            if replica.difference is not None:
                self._differences[region_id] = replica.difference
                if known is None:
                    self._host.journal.add(maintenance.REPLICAS_DIFFER, region=region_id)
            elif known is not None:
                self._host.journal.add(maintenance.REPLICAS_EQUAL, region=region_id)
        self._changes.take()
        self._host.meter.differing_replicas = len(self._differences)

    def _needs_comparison(self, replica: Replica) -> bool:
        if replica.has_log_conflict:
            return False
        region = replica.region
        last = self._participant.completed.get(region.id)
        if replica.difference is not None and (last is None or last.epoch != region.epoch):
            return True  # compare again, because the replica that differed may have been replaced since
        if self._scrub is None or self._scrub.file_check is not None or len(region.peers) == 1:
            return False
        return last is None or last.began_ms < self._scrub.since_ms or last.epoch.version != region.epoch.version

    def _ask_for_comparisons(self, now_ms: int, wall_ms: int) -> None:
        """Let the next replicas ask their leaders. The scrub is complete when no replica is left."""
        self._next_wish_ms = now_ms + WISH_EVERY_MS
        if not self._wishes:
            self._wishes = [replica for replica in self._host.replicas.values() if self._needs_comparison(replica)]
        if not self._wishes and self._scrub is not None and self._scrub.file_check is None:
            self._complete(self._scrub, now_ms, wall_ms)
        for replica in self._wishes[:WISHES_MAX]:
            leader = replica.region.peer(replica.leader)
            if leader is not None and self._participant.can_compare(replica) and self._needs_comparison(replica):
                self._send(leader.store_id, replica, ComparisonWanted(self._store_id))
        del self._wishes[:WISHES_MAX]

    # ---- messages ----------------------------------------------------------------------------------------------------

    def receive(self, frame: Frame) -> bool:
        """Handle a frame of another store. Returns False if it is ignored."""
        try:
            message = MESSAGE_DECODER.decode(frame.body)
        except DECODE_ERRORS:
            return False
        replica = self._host.replicas.get(RegionId(frame.region_id))
        if replica is None or replica.region.peer_on(message.store_id) is None:
            return False
        self._handle(replica, message)
        return True

    def _send(self, store_id: StoreId, replica: Replica, message: ScrubMessage) -> None:
        if store_id == self._store_id:
            self._handle(replica, message)
        else:
            self._host.effects.to_store(store_id, encode(Kind.PEER_SCRUB, 0, replica.region_id, encode_body(message)))

    def _handle(self, replica: Replica, message: ScrubMessage) -> None:
        if isinstance(message, ComparisonWanted):
            self._comparisons.want(replica, message.store_id)
        elif isinstance(message, PageRequest):
            self._participant.request(replica, message)
        elif isinstance(message, PageReply):
            self._comparisons.receive(message)
        else:
            self._participant.finish(replica, message)
        self._host.jobs.add(self)

    # ---- steps -------------------------------------------------------------------------------------------------------

    @property
    def has_work(self) -> bool:
        """See Job."""
        return bool(self._participant.requests) or self.due_ms != NOTHING_DUE_MS

    @property
    def due_ms(self) -> int:
        """See Job."""
        if self._host.checkpoint.blocks_engine:
            return NOTHING_DUE_MS
        if self._scrub is None or self._scrub.file_check is None:
            return self._comparisons.due_ms
        return min(self._pace.due_ms, self._comparisons.due_ms)

    def step(self, effects: Effects, now_ms: int) -> bool:
        """See Job."""
        self._store()
        self._comparisons.step(now_ms)
        try:
            self._participant.step()
            if self._scrub is not None and now_ms >= self._pace.due_ms:
                self._check_next(self._scrub)
        except CorruptionError as error:
            self._end()
            self._host.journal.add(maintenance.SCRUB_FAILED, worker=self._worker_id, cause=without_remedy(error))
            self._damage_found(error)
        return False

    def _check_next(self, scrub: Scrub) -> None:
        if scrub.file_check is None:
            return
        self._pace.begin_step()
        try:
            next(scrub.file_check)
        except StopIteration:
            scrub.file_check = None
        self._pace.end_step()
        self._file_steps += 1
