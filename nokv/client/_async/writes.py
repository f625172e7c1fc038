"""The writes of a client that need more than a call of `Commits.commit`.

- Concurrent puts and deletes of single keys share a request.
- Atomic operations and sequences return results. Their requests are sent like every other commit in one request.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from nokv.client._async.transactions.commits import Commits
from nokv.client._async.transactions.one_phase import CommitParts, OnePhaseCommit, Reply
from nokv.client.batching.async_coalescer import AsyncCoalescer
from nokv.client.calls.call_context import CallContext
from nokv.client.errors import NokvError
from nokv.client.key_range import ManyRegionsError
from nokv.client.outcome import Progress
from nokv.client.routing.retry import OnRefusal, WriteStep
from nokv.client.transactions.write import Declined, Write
from nokv.commits.attempt import CommitAttempt
from nokv.proto.errors import ErrorDetail
from nokv.proto.ids import Ts
from nokv.proto.kv import (
    AtomicOp,
    AtomicReply,
    AtomicRequest,
    Claim,
    Mutation,
    MutationOp,
    SequenceReply,
    SequenceRequest,
)
from nokv.proto.region import Region, RegionEpoch

BATCHED_VALUE_BYTES_MAX: Final = 4096
"""Longer values are not batched: a separate request adds little to their cost, and a batch would be a long message."""

_NO_EPOCH: Final = RegionEpoch(0, 0)


class _BatchCommit(OnePhaseCommit):
    """Commits the single writes of concurrent calls in one request.

    A retry leaves out the calls that have ended, but never adds a call. So the keys of a retry were part of every
    earlier request, and the store recognises the retry by these keys.
    """

    def __init__(
        self, parts: CommitParts, ctx: CallContext, pending: Callable[[], Sequence[Write]], on_refusal: OnRefusal
    ) -> None:
        super().__init__(parts, ctx, CommitAttempt([write.mutations[0] for write in pending()]), Progress())
        self._pending = pending
        self._on_refusal = on_refusal

    def _build(self, region: Region) -> bytes | None:
        last = {}  # an earlier write of a key shares the outcome of the write that replaces it
        for write in self._pending():
            last[write.mutations[0].key] = write.mutations[0]
            write.progress.begin(self._progress.start_ts)
        self._attempt = CommitAttempt(list(last.values()))
        return super()._build(region)

    def _step_after(self, refusal: ErrorDetail) -> WriteStep:
        self._on_refusal(refusal)
        return super()._step_after(refusal)

    def _primaries(self) -> Iterable[bytes]:
        return [mutation.key for mutation in self._attempt.mutations]


class Writes:
    """Writes of one client."""

    def __init__(self, parts: CommitParts, commits: Commits) -> None:
        self._parts = parts
        sender = parts.sender
        self._commits = commits
        self._coalescer = AsyncCoalescer(sender.net, sender.cache, self._write_batch, commits.commit, writes=True)

    async def write(self, ctx: CallContext, *mutations: Mutation) -> None:
        """Commit puts and deletes, whatever the keys held before. Raises as `Commits.commit`."""
        write = Write(mutations)
        try:
            if len(mutations) == 1 and len(mutations[0].value) <= BATCHED_VALUE_BYTES_MAX:
                await self._coalescer.submit(ctx, mutations[0].key, write)
            else:
                await self._commits.commit(ctx, write)
        except NokvError as error:
            write.identify(error)
            raise

    async def atomic(
        self,
        ctx: CallContext,
        op: AtomicOp,
        key: bytes,
        operand: bytes | None,
        expect: bytes | None = None,
        ttl_ms: int = 0,
    ) -> AtomicReply:
        """Read, change and write one key in one step at the store. With `ttl_ms` 0 the new value does not expire.

        Raises:
            WrongTypeError: the operation does not support the value.
            NokvError: see RequestSender.call.
        """
        reply = await self._operate(ctx, key, AtomicRequest(_NO_EPOCH, op, key, operand, Ts(0), expect, ttl_ms), ttl_ms)
        assert isinstance(reply, AtomicReply), "all nodes accept the request, and one key lies in one region"
        return reply

    async def sequence(
        self,
        ctx: CallContext,
        receipt: bytes,
        prefix: bytes,
        items: Sequence[tuple[bytes, bytes]],
        claim: Claim | None,
        names: Sequence[bytes] = (),
    ) -> SequenceReply | Declined:
        """Append to a sequence, or claim its first items. Raises as `RequestSender.call`."""
        reply = await self._operate(
            ctx, receipt, SequenceRequest(_NO_EPOCH, receipt, Ts(0), prefix, tuple(items), claim, tuple(names))
        )
        return reply if isinstance(reply, SequenceReply | Declined) else SequenceReply(reply.commit_ts, None)

    # ---- requests ---------------------------------------------------------------------------------------------------

    async def _operate(
        self, ctx: CallContext, primary: bytes, body: AtomicRequest | SequenceRequest, ttl_ms: int = 0
    ) -> Reply | Declined:
        write = Write((Mutation(MutationOp.LOCK, primary, b"", ttl_ms),))
        attempt = CommitAttempt(write.mutations, operation=body)
        try:
            return await OnePhaseCommit(self._parts, ctx, attempt, write.progress).run()
        except NokvError as error:
            write.identify(error)
            raise

    async def _write_batch(
        self, ctx: CallContext, pending: Callable[[], tuple[Write, ...]], on_refusal: OnRefusal
    ) -> Mapping[bytes, Ts]:
        keys = [write.mutations[0].key for write in pending()]
        if isinstance(reply := await _BatchCommit(self._parts, ctx, pending, on_refusal).run(), Declined):
            raise ManyRegionsError
        return dict.fromkeys(keys, reply.commit_ts)
