"""Limits how long the locks of a user who is no administrator delay the backups and the garbage collection of others.

- Heartbeats keep a lock only until LOCK_LIFE_MS_MAX after the transaction's first prewrite in this worker. Then the
  lock expires, and the transaction is rolled back unless it commits first. A new leader begins to count again.
- The time also begins again with a heartbeat that reports further locked keys, provided that readers can pass the
  locks. So a false report delays no backup. It delays garbage collection only as much as the user could with a hold on
  the safe point.
- The lock of an old transaction gets a min_commit_ts above all reads so far, so that it blocks none of these reads.
  Otherwise a user could block one snapshot for ever, by writing new locks with old start timestamps. A client takes its
  commit timestamp after the prewrite, so the commit timestamp is high enough.

None of these rules affects isolation. Times are milliseconds on the oracle's clock.
"""

from typing import Final

from msgspec.structs import replace

from nokv.proto.errors import LimitExceeded
from nokv.proto.frame import Frame, encode, encode_body
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import KvRequest, PrewriteRequest, PrewriteUpdatesRequest, TxnHeartbeatRequest
from nokv.workers.state.undecided import UndecidedTxns

LOCK_LIFE_MS_MAX: Final = 25_000
"""Longest time from a prewrite to the expiry of its lock while access control is enabled. Clients ask for at most 20 s,
and a backup waits 30 s."""
OLD_MS: Final = 10_000
"""Age from which a transaction counts as old, which is the default timeout of transactions.

If a lock has a min_commit_ts, readers can raise it, and a serializable transaction must then check its reads again. So
the locks of younger transactions stay as their clients have requested them.
"""


class UserLocks:
    """The times at which the recent transactions of users began to lock keys in one worker."""

    def __init__(self, undecided: UndecidedTxns) -> None:
        self._undecided: Final = undecided
        self._since: dict[tuple[Ts, bytes], tuple[int, int]] = {}
        """(start_ts, primary) -> the time from which the life of the locks counts, and the number of locked keys at
        that time.
        """
        self._older_since: dict[tuple[Ts, bytes], tuple[int, int]] = {}
        self._forget_ms = 0

    def refusal(self, request: KvRequest, oracle_ms: int) -> LimitExceeded | None:
        """Record a prewrite, or refuse a heartbeat that asks for too much time."""
        if not isinstance(request, PrewriteRequest | TxnHeartbeatRequest):
            return None
        if oracle_ms >= self._forget_ms:
            self._older_since = self._since
            self._since = {}
            self._forget_ms = oracle_ms + 2 * LOCK_LIFE_MS_MAX
        txn = (request.start_ts, request.primary)
        began_ms = physical_ms(request.start_ts)
        since_ms, locked_keys = self._since.setdefault(txn, self._older_since.get(txn, (oracle_ms, 0)))
        if isinstance(request, PrewriteRequest):
            return None
        if request.locked_keys > locked_keys and self._undecided.may_be_pushed(request.primary, request.start_ts):
            since_ms, _ = self._since[txn] = oracle_ms, request.locked_keys
        life_ms = began_ms + request.advise_ttl_ms - since_ms
        return LimitExceeded("lock_life_ms_max", LOCK_LIFE_MS_MAX, life_ms) if life_ms > LOCK_LIFE_MS_MAX else None


def above_earlier_reads(frame: Frame, request: PrewriteRequest, limit_ts: Ts, oracle_ms: int) -> bytes:
    """Return the frame to propose for a user's prewrite.

    An old transaction gets a min_commit_ts above `limit_ts`, the highest timestamp that the oracle is known to have
    passed (IssuedTimestamps).
    """
    is_assigned = type(request) is not PrewriteUpdatesRequest and request.assign_min_commit_ts
    if is_assigned or oracle_ms - physical_ms(request.start_ts) < OLD_MS:
        return frame.whole
    raised = replace(request, min_commit_ts=max(request.min_commit_ts, Ts(limit_ts + 1)))
    return encode(frame.kind, frame.request_id, frame.region_id, encode_body(raised))
