# Generated from _async/loader.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""Bulk loads: any number of pairs from an iterable, with many requests in flight and bounded memory.

`put_many` writes all of its keys or none, which needs memory and locks for all of them. A loader takes the pairs in
rounds of ROUND_PAIRS. Each request of a round commits up to 1,024 keys of one region independently, without locks.

- All requests of a round are sent together. The next round begins when every pair of the last one is stored, so the
  last value of a key wins, and the first `written` pairs are always stored.
- A request without an answer is repeated with the same start timestamp and the same keys (after a split, a subset of
  them), so the store recognises the retry. Requests of one round may share a timestamp, because their keys are
  distinct.
- A load of ascending keys continues in a new region whenever it has filled one (split_ahead.py).
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from nokv.client._sync.admin.cluster import Cluster
from nokv.client._sync.request_sender import RequestSender
from nokv.client._sync.split_ahead import SplitAhead
from nokv.client._sync.transactions.locks import LockResolver
from nokv.client.batching.blocking_oracle import BlockingOracle
from nokv.client.call_context import CallContext
from nokv.client.connections.blocking_net import current_owner
from nokv.client.connections.connection import Endpoint
from nokv.client.errors import ConflictError, LimitError, NokvError, UsageError, WrongThreadError
from nokv.client.limits import BytesLike, checked_pair
from nokv.client.priority import low_priority
from nokv.client.transactions.commit_machine import BATCH_BYTES_MAX, BATCH_KEYS_MAX
from nokv.proto.control import RegionRoute
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import StoreId, Ts
from nokv.proto.kv import Mutation, MutationOp, OnePhaseRequest

ROUND_PAIRS: Final = 16 * BATCH_KEYS_MAX
ROUND_BYTES: Final = 8 << 20
"""A loader holds at most ROUND_PAIRS pairs and ROUND_BYTES bytes, plus one pair. Larger rounds are hardly faster."""


class LoaderParts(NamedTuple):
    """What a loader needs from its client."""

    begin: Callable[[str], CallContext]
    sender: RequestSender
    oracle: BlockingOracle
    resolver: LockResolver
    cluster: Cluster


class _Group:
    """Puts that one request commits. It is never joined with another group, only split."""

    __slots__ = ("maybe_applied", "puts", "start_ts")

    def __init__(self, puts: list[Mutation], start_ts: Ts, *, maybe_applied: bool) -> None:
        self.puts = puts
        self.start_ts = start_ts
        self.maybe_applied = maybe_applied


class Loader:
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
        self._groups: list[_Group] = []
        """What is left of the current round."""
        self._taken = 0
        """The number of pairs in the current round."""
        self._has_written = False
        self._owner: object = None
        self._source_failed = False

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.written} pairs written>"

    def run(self, *, on_progress: Callable[[int], object] | None = None) -> int:
        """Write all pairs and return their number. The load fails if it makes no progress for the client's `timeout`.

        Args:
            on_progress: called with `written` after each round.

        Raises:
            NokvError: a part of the pairs is stored, see `written`. Calling `run` again continues without a gap.
            TypeError: a pair is invalid. A new loader must continue.
            LimitError: a pair is too large. A new loader must continue.
            Exception: any exception from the iterable. A new loader must continue.
        """
        if self._owner is not None:
            raise WrongThreadError("another task or thread runs this loader: wait until it has finished")
        self._owner = current_owner()
        try:
            if not self._parts.sender.session.knows_limits:
                with self._parts.begin("load") as ctx:
                    self._parts.oracle.get_timestamp(ctx)  # connects, so that the cluster's limits apply
            while self._groups or self._take_round():
                while self._groups:
                    with low_priority(), self._parts.begin("load") as ctx:
                        self._write_some(ctx)
                self.written += self._taken
                self._taken = 0
                if on_progress is not None:
                    on_progress(self.written)
        except NokvError as error:
            if self._has_written or any(group.maybe_applied for group in self._groups):
                error.outcome = "unknown"
            raise
        finally:
            self._owner = None
        return self.written

    def _take_round(self) -> bool:
        """Take the next pairs. Returns False if there are none."""
        if self._source_failed:
            raise UsageError("the source of the pairs has failed: continue after `written` with a new loader")
        sender = self._parts.sender
        puts: dict[bytes, Mutation] = {}
        taken = size_bytes = 0
        self._source_failed = True  # unless this loop ends; a generator cannot continue after an error
        try:
            for given in self._pairs:
                try:
                    key, value = checked_pair(given[0], given[1], sender.session.limits)
                except LimitError:
                    sender.refresh_limits()  # the cluster's limit may be higher by now
                    key, value = checked_pair(given[0], given[1], sender.session.limits)
                puts[key] = Mutation(MutationOp.PUT, key, value, self._ttl_ms)
                taken += 1
                size_bytes += len(key) + len(value)
                if taken == ROUND_PAIRS or size_bytes >= ROUND_BYTES:
                    break
        except Exception as error:
            error.add_note(f"The loader met this error at the pair with the index {self.written + taken}.")
            raise
        self._source_failed = False
        self._taken = taken
        self._groups = [_Group(list(puts.values()), Ts(0), maybe_applied=False)] if puts else []
        if puts:
            self._split_ahead.before_writing(puts, size_bytes)
        return bool(puts)

    def _write_some(self, ctx: CallContext) -> None:
        """Send the requests of all groups until at least one group is committed.

        Raises:
            NokvError: a request failed. `_groups` contains the pairs that are not committed.
        """
        parts = self._parts
        while True:
            addressed = self._address(ctx)
            due = ctx.attempt_due(parts.sender.net.now())
            requests = []
            before = [group.maybe_applied for group, _, _, _ in addressed]
            for group, route, _, endpoint in addressed:
                ctx.attempts += 1
                group.maybe_applied = True
                body = encode_body(OnePhaseRequest(route.region.epoch, tuple(group.puts), group.start_ts, True))
                requests.append((endpoint, Kind.KV_ONE_PHASE, route.region.id, body, due, ctx.trace))
            answers = parts.sender.net.request_many(requests)
            delay_s = 0.0
            failure: NokvError | None = None
            for (group, route, store_id, _), answer, maybe_applied in zip(addressed, answers, before, strict=True):
                if answer[0] == Kind.OK:
                    self._groups.remove(group)
                    self._has_written = True
                    if route.leader_store != store_id:
                        parts.sender.cache.leader_answered(route, store_id)
                    continue
                ctx.maybe_applied = maybe_applied
                try:
                    wait_s = parts.sender.handle_failure(
                        ctx, Kind.KV_ONE_PHASE, route, store_id, answer, parts.resolver.resolve_one
                    )
                    delay_s = max(delay_s, wait_s)
                except ConflictError as conflict:
                    group.start_ts = Ts(0)  # the store has written nothing, and never will at this timestamp
                    delay_s = max(delay_s, ctx.backoff())
                    ctx.retrying(conflict, delay_s)
                except NokvError as error:
                    failure = failure or error
                group.maybe_applied = ctx.maybe_applied
            if failure is not None:
                raise failure
            if len(self._groups) < len(addressed):
                return
            if delay_s:
                parts.sender.pause(ctx, delay_s)

    def _address(self, ctx: CallContext) -> list[tuple[_Group, RegionRoute, StoreId, Endpoint]]:
        """Split the groups by region and size, and find the leaders."""
        parts = self._parts
        now_ts = Ts(0)
        addressed = []
        for group in self._groups:
            if not group.start_ts or (self._ttl_ms and not group.maybe_applied):  # the TTL may count from start_ts
                now_ts = now_ts or parts.oracle.get_timestamp(ctx)
                group.start_ts = now_ts
            for route, in_region in self._by_region(ctx, group.puts):
                store_id, endpoint = parts.sender.leader_for(ctx, route)
                for puts in _chunks(in_region, parts.sender.session.limits.txn_keys_max):
                    part = _Group(puts, group.start_ts, maybe_applied=group.maybe_applied)
                    addressed.append((part, route, store_id, endpoint))
        self._groups = [group for group, _, _, _ in addressed]
        return addressed

    def _by_region(self, ctx: CallContext, puts: list[Mutation]) -> list[tuple[RegionRoute, list[Mutation]]]:
        """The puts of each region. Ascending keys are mostly in one region, and then need no lookup for each key."""
        sender = self._parts.sender
        keys = [put.key for put in puts]
        route = sender.cache.lookup(keys[0])
        if route is not None and route.region.covers_all(keys):
            return [(route, puts)]
        by_key = dict(zip(keys, puts, strict=True))
        return [(route, [by_key[key] for key in own]) for route, own in sender.group_by_region(ctx, keys)]


def _chunks(puts: list[Mutation], keys_max: int) -> Iterator[list[Mutation]]:
    """Divide the pairs into as few parts as possible that fit into one request."""
    chunk: list[Mutation] = []
    size_bytes = 0
    for put in puts:
        put_bytes = len(put.key) + len(put.value)
        if chunk and (len(chunk) == min(keys_max, BATCH_KEYS_MAX) or size_bytes + put_bytes > BATCH_BYTES_MAX):
            yield chunk
            chunk, size_bytes = [], 0
        chunk.append(put)
        size_bytes += put_bytes
    yield chunk
