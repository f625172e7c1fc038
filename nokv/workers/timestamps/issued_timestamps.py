"""Tracks the highest timestamp that the oracle has issued, and refuses requests that read at a later timestamp. After a
read in the future, all writes of the region would commit in the future, where no snapshot sees them.

The check trusts neither a clock nor the timestamps of clients. A worker usually learns of a timestamp before a client
uses it:

- from the oracle's grants to this worker, which include the timestamps of transactions that began here,
- from its router, which sends the last timestamp of its clients along with their requests,
- from the oracle, which announces its next timestamps to a worker of another node that has had to ask.

Otherwise the request waits while the worker asks the oracle. It is refused only if its timestamp is above the answer to
a question that was first sent after the request had arrived.
"""

from typing import Final, NamedTuple

from nokv.access.shares import Shares
from nokv.proto.control import CONFIRMATION_TERM, PeerTsoGrant
from nokv.proto.errors import ErrorDetail, InvalidArgument, ServerIsBusy
from nokv.proto.frame import Frame
from nokv.proto.ids import TS_STEP, Incarnation, StoreId, Ts, end_of_step
from nokv.proto.kv import READ_KINDS
from nokv.proto.region import Region
from nokv.proto.replication.link import TO_MANIFEST
from nokv.workers.base.effects import Effects
from nokv.workers.replica.requests import refuse
from nokv.workers.timestamps.oracle_requests import OracleRequests
from nokv.workers.timestamps.write_timestamps import SILENCE_MS

WAITING_BYTES_MAX: Final = 64 << 20
REQUEST_BYTES: Final = 4096
"""The memory limit for all waiting requests, and the size that each request counts for besides its frame.

So at most 16,384 requests wait.
"""
UNCONFIRMED: Final = ServerIsBusy("the oracle has not confirmed the timestamp of the request yet")


class _Waiting(NamedTuple):
    """A waiting request.

    `question` is the number of the first question to the oracle whose answer can prove that the request's timestamp is
    in the future.
    """

    address: bytes
    user: str
    frame: Frame
    region: Region
    ts: Ts
    question: int
    until_ms: int

    @property
    def cost_bytes(self) -> int:
        return REQUEST_BYTES + self.frame.end - self.frame.start


class IssuedTimestamps:
    """What one worker knows about issued timestamps, and the requests that wait for a confirmation.

    Times are monotonic milliseconds.
    """

    def __init__(self, store_id: StoreId, incarnation: Incarnation) -> None:
        self.limit_ts = Ts(0)
        """The oracle will issue only higher timestamps."""
        self.waiting: list[_Waiting] = []
        self.confirmed: list[tuple[bytes, bytes]] = []
        """(address, frame) of the requests that the worker must handle again."""
        self._shares: Final = Shares(WAITING_BYTES_MAX)
        self._questions: Final = OracleRequests(store_id, incarnation, CONFIRMATION_TERM, TO_MANIFEST)

    def passed_ts(self) -> Ts:
        """A timestamp that the oracle has passed.

        It lies in the middle of the last known step (TS_STEP). So most commits of that step lie below it, and further
        commits still fit above it.
        """
        return Ts(max(0, self.limit_ts - TS_STEP // 2))

    def wait(
        self, address: bytes, user: str, frame: Frame, region: Region, ts: Ts, effects: Effects, now_ms: int
    ) -> None:
        """Keep a request whose timestamp is above `limit_ts`."""
        if not self._shares.allows(user):
            refuse(address, frame, UNCONFIRMED, effects)
            return
        until_ms = now_ms + min(frame.deadline_ms, SILENCE_MS)
        request = _Waiting(address, user, frame, region, ts, self._questions.number + 1, until_ms)
        self._shares.add(user, request.cost_bytes)
        self.waiting.append(request)
        if len(self.waiting) == 1:
            self._ask(effects, now_ms)

    def receive(self, grant: PeerTsoGrant, effects: Effects, now_ms: int) -> None:
        """Learn from any grant or announcement of the oracle."""
        self.limit_ts = max(self.limit_ts, end_of_step(Ts(grant.ts + (max(1, grant.count) - 1) * TS_STEP)))
        is_answer = self._questions.accept(grant)
        if not self.waiting:
            return
        waiting = self.waiting
        self.waiting = []
        for request in waiting:
            if request.ts <= self.limit_ts:
                self._shares.add(request.user, -request.cost_bytes)
                self.confirmed.append((request.address, request.frame.whole))
            elif is_answer and request.question <= self._questions.number:
                field = "ts" if request.frame.kind in READ_KINDS else "start_ts"
                reason = f"timestamp {request.ts} is in the future: the store's time is {grant.ts}"
                self._refuse(request, InvalidArgument(field, reason), effects)
            else:
                self.waiting.append(request)
        if is_answer and self.waiting:
            self._ask(effects, now_ms)

    def take_confirmed(self) -> list[tuple[bytes, bytes]]:
        """Remove and return the requests in `confirmed`."""
        confirmed = self.confirmed
        self.confirmed = []
        return confirmed

    def tick(self, effects: Effects, now_ms: int) -> None:
        """Refuse the requests that have waited too long, and repeat the question through another store."""
        waiting = self.waiting
        self.waiting = []
        for request in waiting:
            if request.until_ms <= now_ms:
                self._refuse(request, UNCONFIRMED, effects)
            else:
                self.waiting.append(request)
        if self.waiting:
            self._questions.repeat(self.waiting[-1].region, effects, now_ms)

    def _refuse(self, request: _Waiting, detail: ErrorDetail, effects: Effects) -> None:
        self._shares.add(request.user, -request.cost_bytes)
        refuse(request.address, request.frame, detail, effects)

    def _ask(self, effects: Effects, now_ms: int) -> None:
        self._questions.send(self.waiting[-1].region.id, 1, effects, now_ms)
