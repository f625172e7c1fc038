"""Bulk loads: any number of pairs from an iterable, with many requests in flight and bounded memory.

`put_many` writes all of its keys or none, which needs memory and locks for all of them. A loader takes the pairs in
rounds of ROUND_PAIRS. Each request of a round commits up to 1,024 keys of one region independently, without locks.

- All requests of a round are sent together. The next round begins when every pair of the previous round is stored, so
  the last value of a key wins, and the first `written` pairs are always stored.
- A `Write` that has failed keeps its progress, so the next call of `run` does not apply it twice.
- Ctrl-C may end `run` between any two statements. So each step replaces the `_Round` in one assignment, and a write is
  part of the round before it is sent.
- A load of ascending keys continues in a new region whenever it has filled a region (split_ahead.py).
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from nokv.client._async.admin.cluster import AsyncCluster
from nokv.client._async.request_sender import RequestSender
from nokv.client._async.split_ahead import SplitAhead
from nokv.client._async.transactions.commits import Commits
from nokv.client._async.twins.oracle import AsyncOracle
from nokv.client.calls.call_context import CallContext
from nokv.client.compound import CompoundCall
from nokv.client.connections.async_net import current_owner
from nokv.client.errors import LimitError, NokvError, SnapshotTooOldError, UsageError, WrongThreadError
from nokv.client.limits import BytesLike, checked_pair
from nokv.client.outcome import MAY_BE_APPLIED, Event, Outcome
from nokv.client.priority import low_priority
from nokv.client.transactions.write import Write
from nokv.commits.content import BATCH_KEYS_MAX, chunks_of
from nokv.proto.kv import Mutation, MutationOp

ROUND_PAIRS: Final = 16 * BATCH_KEYS_MAX
ROUND_BYTES: Final = 8 << 20
"""A loader holds at most ROUND_PAIRS pairs and ROUND_BYTES bytes, plus one pair. Larger rounds are hardly faster."""


class LoaderParts(NamedTuple):
    """What a loader needs from its client."""

    begin: Callable[[str], CallContext]
    sender: RequestSender
    oracle: AsyncOracle
    commits: Commits
    cluster: AsyncCluster


class _Round(NamedTuple):
    """The pairs that a loader has taken from its source, and has not counted in `written` yet."""

    writes: Sequence[Write] = ()
    end: int = 0
    """The value of `written` when all these writes are committed."""

    @property
    def unfinished(self) -> list[Write]:
        return [write for write in self.writes if not write.progress.commit_ts]


class AsyncLoader:
    """The result of `client.loader`. `run` writes the pairs, and continues where it stopped after an error."""

    def __init__(self, parts: LoaderParts, pairs: Iterable[tuple[BytesLike, BytesLike]], ttl_ms: int) -> None:
        # Constant
        self._parts = parts
        self._pairs: Iterator[tuple[BytesLike, BytesLike]] = iter(pairs)
        self._ttl_ms = ttl_ms
        self._split_ahead = SplitAhead(parts.cluster)

        # Volatile
        self.written = 0
        """The number of pairs that are stored, counted from the first one. Some of the next pairs may be stored, too.
        To continue in another process, load the remaining pairs: `itertools.islice(pairs, written, None)`."""
        self._round = _Round()
        self._owner: object = None
        self._source_failed = False

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.written} pairs written>"

    async def run(self, *, on_progress: Callable[[int], object] | None = None) -> int:
        """Write all pairs and return their number. The load fails if it makes no progress for the client's `timeout`.

        Args:
            on_progress: called with `written` after each round. Its errors end the call.

        Raises:
            NokvError: a part of the pairs is stored, see `written`. Calling `run` again continues without a gap.
            SnapshotTooOldError: an answer was lost longer ago than `gc.lifetime_ms`. A new loader must continue.
            TypeError: a pair is invalid. A new loader must continue.
            LimitError: a pair is too large. A new loader must continue.
            Exception: any exception from the iterable. A new loader must continue.
        """
        if self._owner is not None:
            raise WrongThreadError("another task or thread runs this loader: wait until it has finished")
        with CompoundCall(remedy="call run() again to continue") as call:
            try:
                self._owner = current_owner()
                await self._write_rounds(call, on_progress)
            except NokvError as error:
                self._abandon_requests()
                if isinstance(error, SnapshotTooOldError):
                    error.add_note(f"Pairs from the index {self.written} on may be stored. A new loader must continue.")
                if self.written or any(write.progress.outcome in MAY_BE_APPLIED for write in self._round.writes):
                    call.note_applied()
                raise
            finally:
                self._owner = None
        return self.written

    async def _write_rounds(self, call: CompoundCall, on_progress: Callable[[int], object] | None) -> None:
        self._abandon_requests()  # an interrupt may have ended the last run at any point
        if not self._parts.sender.session.knows_limits:
            with self._parts.begin("load") as ctx:
                await self._parts.oracle.get_timestamp(ctx)  # connects, so that the cluster's limits apply

        while self._round.writes or await self._take_round(call):
            while self._round.unfinished:
                with low_priority(), self._parts.begin("load") as ctx:
                    await self._divide_round(ctx)
                    await self._parts.commits.commit_some(ctx, self._round.unfinished)
            self.written = self._round.end
            self._round = _Round()
            if on_progress is not None:
                with call.program_code():
                    on_progress(self.written)

    def _abandon_requests(self) -> None:
        for write in self._round.unfinished:
            write.progress.note(Event.ABANDONED)

    async def _take_round(self, call: CompoundCall) -> bool:
        """Take the next pairs. Returns False if there are none."""
        if self._source_failed:
            raise UsageError("the source of the pairs has failed: continue after `written` with a new loader")
        sender = self._parts.sender
        puts: dict[bytes, Mutation] = {}
        taken = size_bytes = 0
        # The flag stays set until the pairs are in the round. After an error or an interrupt before that, the source
        # cannot deliver them again.
        self._source_failed = True
        try:
            with call.program_code():
                for given in self._pairs:
                    try:
                        key, value = checked_pair(given[0], given[1], sender.session.limits)
                    except LimitError:
                        await sender.refresh_limits()  # the cluster's limit may be higher by now
                        key, value = checked_pair(given[0], given[1], sender.session.limits)
                    puts[key] = Mutation(MutationOp.PUT, key, value, self._ttl_ms)
                    taken += 1
                    size_bytes += len(key) + len(value)
                    if taken == ROUND_PAIRS or size_bytes >= ROUND_BYTES:
                        break
        except Exception as error:
            error.add_note(f"The loader met this error at the pair with the index {self.written + taken}.")
            raise
        self._round = _Round([Write(list(puts.values()))] if puts else [], self.written + taken)
        self._source_failed = False
        if puts:
            await self._split_ahead.before_writing(puts, size_bytes)
        return bool(puts)

    async def _divide_round(self, ctx: CallContext) -> None:
        """Divide the remaining writes by region.

        A write with an unknown outcome is not divided. It must keep its start timestamp, so that the store recognises
        the repetition.
        """
        sender = self._parts.sender
        writes = []
        keys_max = min(BATCH_KEYS_MAX, sender.session.limits.txn_keys_max)
        for write in self._round.writes:
            if write.progress.commit_ts or write.progress.outcome is Outcome.UNKNOWN:
                writes.append(write)
                continue
            puts = {put.key: put for put in write.mutations}
            for _route, keys in await sender.group_by_region(ctx, puts):
                writes += map(Write, chunks_of(map(puts.__getitem__, keys), keys_max))
        self._round = _Round(writes, self._round.end)
