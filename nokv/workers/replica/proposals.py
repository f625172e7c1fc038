"""Gathers the writes to one region in a pass, and proposes them to Raft in as few log entries as possible.

This module also chooses the commit timestamps of one-phase writes, because the leader knows which reads it has
answered. The oracle's timestamps are TS_STEP apart. The values from one such timestamp up to the next form a *step*,
and the leader chooses commit timestamps from these values.

- A commit timestamp is above every snapshot read that this leader or a leader before it has answered, and below
  every timestamp that the oracle will issue from now on (`ts_limit`).
- A write that refreshes the reads of a serializable transaction counts as a read in the newest known step, which ends
  at `ts_limit`. So no later write commits in an earlier step.
- A stamped write commits in the step of the new timestamp that the leader gets for it. The writes of an entry are
  sorted by these timestamps, so their order already protects the reads and conditions of such a write. Only for the
  following entries does the write count as a read.
- A new leader proposes nothing before it has a timestamp floor (timestamp_floor.py).
- A stamped write is gathered only when it has a new timestamp (nokv.workers.timestamps.write_timestamps). It counts
  towards the limits while it waits.
- Each write gets one reply: its result, a refusal, or OutcomeUnknown if the leadership is lost or the deadline
  passes.
- An entry is identified by (incarnation, sequence). So a replica never mistakes an entry of another store, or one from
  before its own restart, for a pending proposal.
- At most one small entry is in flight, as in Nagle's algorithm: writes that arrive during this time form the
  next entry. So the longer a round trip takes, the more writes an entry contains, and an idle region proposes
  at once.
- The number and bytes of waiting writes are bounded: a leader without a quorum may receive large writes for
  seconds.
"""

from collections.abc import Iterator, Sequence
from itertools import chain
from operator import attrgetter
from typing import Final

from nokv.config import NodeConfig
from nokv.proto import errors
from nokv.proto.ids import TS_STEP, Incarnation, LogIndex, RegionId, Ts
from nokv.proto.region import RegionEpoch
from nokv.proto.replication import command
from nokv.raft import ProposalDropped, RawNode
from nokv.workers.base.meter import Meter
from nokv.workers.replica.waiters import PendingWrite as PendingWrite
from nokv.workers.replica.waiters import Waiter as Waiter

NO_EPOCH: Final = RegionEpoch(0, 0)
"""The epoch of entries that are valid in every epoch."""


class Pipeline:
    """Proposals in flight: Raft has accepted them, and they are neither committed nor lost yet."""

    def __init__(self, *, incarnation: Incarnation, proposals_max: int, meter: Meter) -> None:
        assert proposals_max > 0
        self._incarnation: Final = incarnation
        self._proposals_max: Final = proposals_max

        self._sequence = 0
        self._waiting: dict[int, Sequence[Waiter]] = {}
        self._began_us: dict[int, int] = {}

        self.meter: Final = meter

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def full(self) -> bool:
        """Whether the next proposal must wait until a pending one ends."""
        return len(self._waiting) >= self._proposals_max

    def next_sequence(self) -> int:
        """A sequence number for the next proposal, which is unique in this incarnation."""
        self._sequence += 1
        return self._sequence

    def add(self, sequence: int, waiters: Sequence[Waiter]) -> None:
        """Add the proposal `sequence`, which Raft has accepted. `waiters` are in the order of the entry's commands."""
        assert sequence not in self._waiting
        self._waiting[sequence] = waiters
        self._began_us[sequence] = self.meter.now_us

    def complete(self, incarnation: Incarnation, sequence: int) -> Sequence[Waiter]:
        """Remove and return the waiters of an applied entry. An entry that this replica has not proposed since its
        start has no waiters."""
        if incarnation != self._incarnation:
            return ()
        began_us = self._began_us.pop(sequence, None)
        if began_us is not None:
            self.meter.committed += 1
            self.meter.commit.add(self.meter.now_us - began_us)
        return self._waiting.pop(sequence, ())

    def expire(self, now_ms: int) -> list[Waiter]:
        """Return the waiters whose deadline has passed. The outcome of expired proposals is unknown, and these
        proposals stay in flight."""
        expired: list[Waiter] = []
        for waiters in self._waiting.values():
            for waiter in waiters:
                if 0 < waiter.deadline_ms <= now_ms:
                    expired.append(Waiter(waiter.address, waiter.request_id, waiter.deadline_ms))
                    waiter.address, waiter.deadline_ms = b"", 0  # if a result still comes, it is not sent
        return expired

    def abandon(self) -> list[Waiter]:
        """Remove and return all waiters because the leadership is lost. The outcome of all pending proposals is
        unknown."""
        left = [waiter for waiters in self._waiting.values() for waiter in waiters if waiter.address]
        self.meter.abandoned += len(self._waiting)
        self._waiting.clear()
        self._began_us.clear()
        return left


class Proposals:
    """The writes that one replica gathers and proposes while it leads. Times are monotonic milliseconds."""

    def __init__(
        self, config: NodeConfig, region_id: RegionId, node: RawNode, incarnation: Incarnation, meter: Meter
    ) -> None:
        self._limits = config.limits
        self._eager_bytes: Final = config.raft.proposal_eager_bytes
        self._gathered_bytes_max = config.raft.uncommitted_bytes
        self._region_id: Final = region_id
        self._node: Final = node
        self.incarnation: Final = incarnation
        self.pipeline: Final = Pipeline(
            incarnation=incarnation, proposals_max=config.raft.proposals_inflight_max, meter=meter
        )

        self.has_timestamp_floor = False
        self.gathered: list[PendingWrite] = []
        """The writes that wait for an entry, and not for their timestamps."""
        self._gathered_bytes = 0
        self._gathered_since_us = 0
        self._deferred: list[PendingWrite] = []
        self._unasked: list[PendingWrite] = []  # stamped writes for the next request to the oracle
        self._asked: list[PendingWrite] = []  # stamped writes of the request in flight
        self._stamped: list[PendingWrite] = []  # the stamped writes among the gathered ones
        self._stamped_bytes = 0
        self._max_read_ts = Ts(0)  # highest timestamp of an answered snapshot read
        self.max_known_ts = Ts(0)
        """Highest timestamp that the oracle is known to have issued."""
        self.untimed_reads = 0
        """Number of lookups that were answered without a timestamp."""
        # The values of `untimed_reads` when the last request to the oracle was sent, and when the last granted request
        # was sent.
        self._untimed_asked = self._untimed_passed = 0

    def __len__(self) -> int:
        return len(self.gathered) + len(self._unasked) + len(self._asked)

    @property
    def waiting_bytes(self) -> int:
        """The cost of the writes that are not proposed yet."""
        return self._gathered_bytes + self._stamped_bytes

    # ---- writes that arrive ------------------------------------------------------------------------------------------

    def apply_settings(self, config: NodeConfig) -> None:
        """Use other limits from now on."""
        self._limits = config.limits
        self._gathered_bytes_max = config.raft.uncommitted_bytes

    def add(self, write: PendingWrite) -> errors.ErrorDetail | None:
        """Gather a write for the next entry, or return why it is refused.

        `proposals_max` does not apply to a write for which other calls wait, because a refusal would delay all of them.
        `requests_waiting_max` limits the number of such writes. One ordinary write is always accepted.
        """
        frame_bytes = len(write.frame)
        if len(self) >= self._limits.proposals_max and not write.is_awaited and self._has_ordinary_write():
            return errors.ServerIsBusy("proposals_max")
        if self._gathered_bytes + self._stamped_bytes >= self._gathered_bytes_max:
            return errors.ServerIsBusy("uncommitted_bytes")
        if frame_bytes > self._limits.entry_bytes_max:
            return errors.EntryTooLarge(self._region_id, self._limits.entry_bytes_max, frame_bytes)
        write.cost_bytes = frame_bytes + write.work_bytes
        if write.stamped:
            self._unasked.append(write)
            self._stamped_bytes += write.cost_bytes
        else:
            self._gather(write)
        return None

    def _has_ordinary_write(self) -> bool:
        return not all(write.is_awaited for write in chain(self.gathered, self._unasked, self._asked))

    def defer(self, write: PendingWrite) -> None:
        """Add a command without a client to the next entry that other writes cause."""
        write.cost_bytes = len(write.frame)
        self._deferred.append(write)

    def gather_deferred(self) -> bool:
        """Put the deferred commands ahead of the gathered writes. Returns whether there were any."""
        deferred = self._deferred
        self._deferred = []
        if not self.gathered:
            self._gathered_since_us = self.pipeline.meter.now_us
        self.gathered[:0] = deferred
        self._gathered_bytes += sum(map(_cost_bytes, deferred))
        return bool(deferred)

    def _gather(self, write: PendingWrite) -> None:
        if write.observes and not write.stamped:
            self.note_read(write.start_ts)
        elif write.start_ts > self.max_known_ts:
            self.max_known_ts = write.start_ts
        if not self.gathered:
            self._gathered_since_us = self.pipeline.meter.now_us
        self.gathered.append(write)
        self._gathered_bytes += write.cost_bytes

    def note_read(self, ts: Ts) -> None:
        """Record an answered snapshot read at `ts`. From now on, no write may commit at or below this timestamp.

        Clients may read at commit timestamps, which lie between two timestamps of the oracle. If no commit timestamp is
        left between `ts` and the oracle's next timestamp, writes wait for a new timestamp floor.
        """
        if ts > self._max_read_ts:
            self._max_read_ts = ts
            self.max_known_ts = max(self.max_known_ts, Ts(ts - ts % TS_STEP))
        if self._max_read_ts >= self.max_known_ts + TS_STEP - 1:
            self.has_timestamp_floor = False

    def set_timestamp_floor(self, ts: Ts) -> None:
        """Set the floor to `ts`, which the oracle issued after this replica became leader. No earlier leader has
        answered a read above this timestamp."""
        self.has_timestamp_floor = True
        self.note_read(ts)

    def inherit(self, parent: Proposals) -> None:
        """Use the timestamps of the region from which this one was split off, because the leader of that region has
        served these keys."""
        self.has_timestamp_floor = True
        self.max_known_ts = max(self.max_known_ts, parent.max_known_ts)
        self._max_read_ts = max(self._max_read_ts, parent._max_read_ts)
        self.untimed_reads += parent.must_stamp

    # ---- stamped writes -------------------------------------------------------------------------------------------

    @property
    def must_stamp(self) -> bool:
        """Whether every commit needs a new timestamp, so that it is ordered after a lookup that was answered without a
        timestamp.
        """
        return self._untimed_passed < self.untimed_reads

    @property
    def reads_engine(self) -> bool:
        """Whether `propose` needs the engine."""
        return any(write.complete is not None for write in self._stamped)

    def ask_for_timestamps(self) -> int:
        """Assign the waiting stamped writes to the oracle request that is sent now.

        Returns the number of these writes.
        """
        assert not self._asked, "one request is in flight at a time"
        self._asked = self._unasked
        self._unasked = []
        self._untimed_asked = self.untimed_reads
        return len(self._asked)

    def receive_timestamps(self, timestamps: Iterator[int]) -> list[PendingWrite]:
        """Give the oracle's timestamps to the writes that asked for them, and gather these writes.

        Returns the writes that must be refused, because this oracle cannot have issued their start_ts.
        """
        asked = self._asked
        self._asked = []
        unissued: list[PendingWrite] = []
        for write in asked:
            ts = Ts(next(timestamps))
            self._stamped_bytes -= write.cost_bytes
            if self._untimed_passed < self._untimed_asked:
                self._untimed_passed = self._untimed_asked
                self.note_read(ts)
            if write.start_ts < ts:
                if write.observes:
                    self.note_read(write.start_ts)
                write.start_ts = ts
                self._gather(write)
                self._stamped.append(write)
            else:
                unissued.append(write)
        return unissued

    def stamped_of(self, address: bytes) -> list[PendingWrite]:
        """The stamped writes of a connection that are not proposed yet."""
        if not (self._stamped or self._asked or self._unasked):
            return []
        return [write for write in self._stamped + self._asked + self._unasked if write.address == address]

    def take_stamped(self) -> list[PendingWrite]:
        """Remove and return the writes that wait for a timestamp."""
        writes = self._asked + self._unasked
        self._asked = []
        self._unasked = []
        self._stamped_bytes = 0
        return writes

    # ---- entries -----------------------------------------------------------------------------------------------------

    def propose(self, epoch: RegionEpoch) -> list[PendingWrite]:
        """Propose the gathered writes in as few entries as possible, until the pipeline is full. Returns the refused
        writes."""
        refused: list[PendingWrite] = []
        pipeline = self.pipeline
        while self.gathered and self.has_timestamp_floor and not pipeline.full:
            if len(pipeline) and self._gathered_bytes < self._eager_bytes:
                break
            meter = pipeline.meter
            meter.queue.add(meter.now_us - self._gathered_since_us)
            if self._deferred:
                self.gather_deferred()
            batch = self._next_batch()
            if self._stamped:
                self._stamped = [write for write in self.gathered if write.stamped] if self.gathered else []
            # The writes of one pass are concurrent, so any order is correct. Sorted by start_ts, each write can commit
            # in the gap after its own start_ts (proto.ids.TS_STEP), and writes of the same key seldom need a later gap.
            batch.sort(key=_start_ts)
            if any(map(_refreshes, batch)):
                self.note_read(self.max_known_ts)
            floor = self._max_read_ts
            commands: list[tuple[int, bytes]] = []
            taken: dict[bytes, bytes] = {}
            for write in batch:
                if write.complete is not None:
                    write.frame = write.complete(self.max_known_ts, taken)
                commands.append((max(write.start_ts, floor) + 1 if write.assign_ts else 0, write.frame))
            ts_limit = Ts(self.max_known_ts + TS_STEP - 1)
            sequence = pipeline.next_sequence()
            origin = command.Origin(
                command.COMMANDS, self.incarnation, sequence, epoch.version, epoch.conf_ver, ts_limit
            )
            if not self._append(sequence, command.encode_commands(origin, commands), batch):
                refused += batch
            for write in batch:
                if write.observes and write.stamped:
                    self.note_read(write.start_ts)
                write.frame = b""  # the entry contains the frame; the write object is kept until its result arrives
        return refused

    def propose_control(self, body: bytes, waiter: Waiter | None) -> bool:
        """Propose one control command of group 0. Returns False if Raft accepts no proposal now."""
        return self._propose_one(command.CONTROL, body, (waiter,) if waiter else ())

    def propose_handover(self, body: bytes) -> bool:
        """Propose a control command before a leadership transfer.

        Unlike `propose_control`, this method ignores a full pipeline, because the leader cannot propose the command
        after the transfer.
        """
        sequence = self.pipeline.next_sequence()
        origin = command.Origin(command.CONTROL, self.incarnation, sequence, NO_EPOCH.version, NO_EPOCH.conf_ver, Ts(0))
        return self._append(sequence, command.encode_origin(origin) + body, ())

    def propose_admin(self, body: bytes, epoch: RegionEpoch, waiter: Waiter) -> bool:
        """Propose a change of the region that is valid in `epoch` only. Returns False if Raft accepts
        no proposal now."""
        return self._propose_one(command.ADMIN, body, (waiter,), epoch)

    def propose_compaction(self, floor: LogIndex) -> bool:
        """Propose a COMPACT entry, which lets all replicas compact their logs up to `floor`. Returns False if Raft
        accepts no proposal now."""
        return self._propose_one(command.COMPACT, command.encode_index(floor), ())

    def _propose_one(self, marker: int, body: bytes, waiters: Sequence[Waiter], epoch: RegionEpoch = NO_EPOCH) -> bool:
        if self.pipeline.full:
            return False
        sequence = self.pipeline.next_sequence()
        origin = command.Origin(marker, self.incarnation, sequence, epoch.version, epoch.conf_ver, Ts(0))
        return self._append(sequence, command.encode_origin(origin) + body, waiters)

    def _append(self, sequence: int, data: bytes, waiters: Sequence[Waiter]) -> bool:
        """Pass an entry to Raft. Returns False if Raft currently accepts no proposals."""
        try:
            self._node.propose(data)
        except ProposalDropped:
            self.pipeline.meter.dropped += 1
            return False
        self.pipeline.add(sequence, waiters)
        self.pipeline.meter.proposed += 1
        return True

    def _next_batch(self) -> list[PendingWrite]:
        """Take the writes for one entry of about `entry_batch_bytes` out of the gathered ones."""
        limit = self._limits.entry_batch_bytes
        gathered = self.gathered
        if self._gathered_bytes <= limit:
            self.gathered = []
            self._gathered_bytes = 0
            return gathered
        taken = 0
        size = 0
        for write in gathered:
            if taken and size + write.cost_bytes > limit:
                break
            size += write.cost_bytes
            taken += 1
        self.gathered = gathered[taken:]
        self._gathered_bytes = self._gathered_bytes - size
        return gathered[:taken]

    # ---- writes that end without an entry ----------------------------------------------------------------------------

    def take_all(self) -> list[PendingWrite]:
        """Remove and return all writes that wait to be proposed."""
        gathered = self.gathered
        self.gathered = []
        self._gathered_bytes = 0
        self._stamped = []
        self._deferred = []
        return gathered + self.take_stamped()

    def expire(self, now_ms: int) -> list[PendingWrite]:
        """Remove and return the waiting writes whose deadline has passed."""
        queues = (self.gathered, self._asked, self._unasked)
        late = [write for queue in queues for write in queue if write.deadline_ms <= now_ms]
        if late:
            self.remove(late)
        return late

    def remove(self, writes: Sequence[PendingWrite]) -> None:
        """Remove writes that wait to be proposed."""
        removed = {id(write) for write in writes}
        for queue in (self.gathered, self._stamped, self._asked, self._unasked):
            queue[:] = [write for write in queue if id(write) not in removed]
        self._gathered_bytes = sum(write.cost_bytes for write in self.gathered)
        self._stamped_bytes = sum(write.cost_bytes for write in self._asked + self._unasked)


_start_ts: Final = attrgetter("start_ts")
_refreshes: Final = attrgetter("refreshes")
_cost_bytes: Final = attrgetter("cost_bytes")
