"""Refuses timestamps that the oracle cannot have issued, and decides which requests wait for the oracle. After a read
or a commit in the future, all writes of the region would commit in the future, where no snapshot sees them.

- The leader gets a timestamp from the oracle for the kinds in kv.STAMPED_KINDS (*stamped* requests), and for lookups
  that arrive without a timestamp. A small lookup needs no timestamp while no write is in progress. After such a lookup,
  the next commit waits for a new timestamp, even if its client has already taken a timestamp.
- The client of a stamped write may have fetched the start_ts in advance. The write waits at the leader for a new
  timestamp (timestamps/write_timestamps.py).
- With access control, the estimate of the oracle's time also limits commit timestamps and the lives of locks.
"""

from typing import Final

from nokv.access.shares import LimitedUsers
from nokv.mvcc.evaluate import NEEDS_COMMIT_TS
from nokv.mvcc.footprint import Footprint
from nokv.proto.errors import ErrorDetail, InvalidArgument, ServerIsBusy
from nokv.proto.frame import Frame
from nokv.proto.ids import Ts, physical_ms, ts_of
from nokv.proto.kv import READ_KINDS, PrewriteRequest, TxnHeartbeatRequest
from nokv.workers.policies.incoming_write import IncomingWrite
from nokv.workers.region_host import RegionHost
from nokv.workers.replica.replica import Replica
from nokv.workers.transactions.user_locks import LOCK_LIFE_MS_MAX, UserLocks, above_earlier_reads

ORACLE_WAIT_MS: Final = 50
"""Time after which a client should repeat a request whose timestamp the oracle must confirm first."""


class TimestampPolicy:
    """Checks the timestamps of requests. Times are monotonic milliseconds."""

    def __init__(self, host: RegionHost, users: LimitedUsers) -> None:
        self._host: Final = host
        self._users: Final = users
        self._issued: Final = host.issued
        self._oracle_clock: Final = host.oracle_clock
        self._write_timestamps: Final = host.write_timestamps
        self._user_locks: Final = UserLocks(host.undecided)

    # ---- waits for the oracle ----------------------------------------------------------------------------------------

    def defer_until_confirmed(
        self, address: bytes, frame: Frame, footprint: Footprint, replica: Replica, now_ms: int
    ) -> bool:
        """Keep a request if the oracle must confirm its timestamp first (timestamps/issued_timestamps.py).

        A write reads at its start_ts, so the writes of users with limited permissions are checked too. If possible,
        such a write waits for a new timestamp instead of a confirmation. The new timestamp also proves that start_ts
        was issued, and keeps the order of writes. With `gc.by_clients`, the reads of other clients are not checked,
        because a test chooses safe points in the future and must read above them.

        REQUIRES: the oracle is not known to have issued the timestamp.
        """
        if not replica.leads:
            return False

        user = self._users.at(address)
        is_read = frame.kind in READ_KINDS
        if user:
            must_wait = is_read or isinstance(footprint.request, PrewriteRequest) or self._write_timestamps.is_silent
        else:
            must_wait = is_read and not self._host.config.gc.by_clients

        if must_wait:
            self._issued.wait(address, user, frame, replica.region, footprint.read_ts, self._host.effects, now_ms)
        return must_wait

    def needs_new_timestamp(self, write: IncomingWrite) -> bool:
        """Whether a write must wait for a new timestamp, although its client has not asked for one."""
        request = write.footprint.request
        proposals = write.replica.proposals
        is_prewrite = isinstance(request, PrewriteRequest)
        if type(request) in NEEDS_COMMIT_TS and proposals.must_stamp:
            # An earlier lookup was answered without a timestamp, and this write must commit above the `issued_ts` in
            # that reply. A new timestamp ensures this order. If the write cannot get a new timestamp, record a read
            # instead, because a write always commits above all recorded reads.
            if not is_prewrite and not self._write_timestamps.is_silent:
                return True
            proposals.note_read(self._issued.passed_ts())

        # A user with limited permissions may have made up the start timestamp. If the oracle has not confirmed it yet,
        # the write waits for a new timestamp, against which its start timestamp is checked.
        is_unconfirmed = write.footprint.read_ts > self._issued.limit_ts
        return is_unconfirmed and not is_prewrite and bool(self._users.at(write.address))

    def request_timestamps(self, replica: Replica) -> None:
        """Include the waiting writes and lookups of a replica in the next request to the oracle."""
        self._write_timestamps.waiting[replica.region_id] = replica

    # ---- refusals ----------------------------------------------------------------------------------------------------

    def write_refusal(self, write: IncomingWrite) -> ErrorDetail | None:
        """Refuse a write whose timestamps or locks lie in the future, or that would wait for a silent oracle."""
        replica = write.replica
        now_ms = write.now_ms
        start_ts = write.footprint.read_ts
        commit_ts = write.footprint.commit_ts

        if start_ts and (refusal := self.future_refusal("start_ts", start_ts, replica, now_ms)):
            return refusal
        if commit_ts > start_ts and (refusal := self.future_refusal("commit_ts", commit_ts, replica, now_ms)):
            return refusal
        if self._users.policy.enabled and replica.leads and (refusal := self._lock_life_refusal(write)):
            return refusal
        if write.is_stamped and self._write_timestamps.is_silent:
            return self.silent_oracle_refusal(replica, now_ms)
        return None

    def silent_oracle_refusal(self, replica: Replica, now_ms: int) -> ErrorDetail | None:
        """Refuse a request that needs a new timestamp while the oracle does not answer."""
        return self._write_timestamps.refusal(replica, self._host.effects, now_ms)

    def future_refusal(self, field: str, ts: Ts, replica: Replica, now_ms: int) -> ErrorDetail | None:
        """Refuse a timestamp that the oracle cannot have issued.

        The oracle may have jumped. So if a timestamp is far ahead of its last known time, the leader first asks the
        oracle and tells the client to retry. The timestamp is refused as invalid only after the oracle has replied.
        """
        if not replica.leads:
            return None

        ahead_ms_max = self._host.config.limits.ts_ahead_ms_max
        earliest_ms = physical_ms(ts) - ahead_ms_max
        known_ms = physical_ms(replica.proposals.max_known_ts)
        if earliest_ms > known_ms and earliest_ms > self._oracle_clock.time_ms(now_ms):
            if replica.timestamp_floor.future_check.is_refuted(ts, now_ms):
                return InvalidArgument(field, f"{ts} lies more than {ahead_ms_max} ms ahead of the oracle")
            self._ask_for_time(replica)
            return ServerIsBusy(f"timestamp {ts} is ahead of this node's clock: asking the oracle", ORACLE_WAIT_MS)

        if self._users.policy.enabled and self._oracle_clock.is_ahead(ts, now_ms):
            self._ask_for_time(replica)
            return ServerIsBusy(f"timestamp {ts} is ahead of the oracle's last known time", 1)
        return None

    def _lock_life_refusal(self, write: IncomingWrite) -> ErrorDetail | None:
        """Refuse a lock that would delay the reads and backups of other users for long after its client has gone. The
        expiry may only seem too late because this node's clock is behind. So the leader asks the oracle for the time,
        and the client may try again."""
        request = write.footprint.request
        if isinstance(request, PrewriteRequest):
            expiry_ms = physical_ms(request.start_ts) + request.lock_ttl_ms
        elif isinstance(request, TxnHeartbeatRequest):
            expiry_ms = physical_ms(request.start_ts) + request.advise_ttl_ms
        else:
            return None

        if self._oracle_clock.is_ahead(ts_of(max(0, expiry_ms - LOCK_LIFE_MS_MAX)), write.now_ms):
            self._ask_for_time(write.replica)
            text = f"the lock would live for more than {LOCK_LIFE_MS_MAX} ms without a heartbeat"
            return ServerIsBusy(text, ORACLE_WAIT_MS)
        if self._users.at(write.address):
            return self._user_locks.refusal(request, self._oracle_clock.time_ms(write.now_ms))
        return None

    def _ask_for_time(self, replica: Replica) -> None:
        replica.timestamp_floor.ask(replica.term, replica.region, self._host.effects)

    # ---- commands ----------------------------------------------------------------------------------------------------

    def prewrite_command(self, write: IncomingWrite, prewrite: PrewriteRequest) -> bytes:
        """The frame to propose for a prewrite. The locks of a limited user must block no earlier read."""
        if not self._users.at(write.address):
            return write.frame.whole
        oracle_ms = self._oracle_clock.time_ms(write.now_ms)
        return above_earlier_reads(write.frame, prewrite, self._issued.limit_ts, oracle_ms)
