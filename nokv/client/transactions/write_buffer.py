"""The writes of an open transaction. Nothing is sent before the commit, and the transaction's own reads see them here.

- There is one mutation per key. A later mutation replaces an earlier mutation, but a lock does not replace a write, and
  an atomic operation is combined with the earlier write.
- The limits of a transaction hold after every call. A call that would exceed one changes nothing.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import islice
from typing import Final

from sortedcontainers import SortedList

from nokv.client.errors import LimitError, error_of
from nokv.client.key_range import KeyRange
from nokv.client.limits import BytesLike, Duration, Limits, checked_key, checked_ttl, checked_value
from nokv.commits.content import WINDOW_KEYS_MAX
from nokv.proto.kv import INTEGER_MAX, INTEGER_MIN, Mutation, MutationOp
from nokv.proto.updates import STEPS_MAX, Add, Append, Max, Min, Step, apply_steps, decode_steps, encode_steps

_PUT: Final = MutationOp.PUT
_LOCK: Final = MutationOp.LOCK
_UPDATE: Final = MutationOp.UPDATE


class WriteBuffer:
    """Mutations by key."""

    __slots__ = ("_by_key", "_in_order", "has_updates", "size_bytes")

    def __init__(self) -> None:
        self._by_key: dict[bytes, Mutation] = {}
        # The sorted keys. The list is built for the first scan, or when sorting all keys at the commit would take long.
        self._in_order: SortedList[bytes] | None = None
        self.has_updates = False
        self.size_bytes = 0
        """Bytes of keys and values, as counted for `commit_bytes_max`."""

    def __len__(self) -> int:
        return len(self._by_key)

    def keys(self) -> Collection[bytes]:
        """The keys that are written or locked."""
        return self._by_key.keys()

    def copy(self, wanted: KeyRange) -> WriteBuffer:
        """The mutations in a range, for reads only."""
        part = WriteBuffer()
        part._by_key = {found.key: found for found in self._within(wanted, reverse=False)}
        return part

    def write(self, mutation: Mutation, limits: Limits) -> None:
        """Add a put, delete or lock of one key.

        Raises:
            LimitError: the transaction would have too many keys or bytes.
        """
        key = mutation.key
        old = self._by_key.get(key)
        if old is None:
            size_bytes = self.size_bytes + len(key) + len(mutation.value)
        elif mutation.op is _LOCK:
            return  # a write locks the key, too
        else:
            size_bytes = self.size_bytes + len(mutation.value) - len(old.value)
        limits.check_commit(count := len(self._by_key) + (old is None), size_bytes)
        self.size_bytes = size_bytes
        self._by_key[key] = mutation
        if old is None and self._in_order is not None:
            self._in_order.add(key)
        elif old is None and count > WINDOW_KEYS_MAX:
            self._in_order = SortedList(self._by_key)

    def write_all(self, mutations: Collection[Mutation], limits: Limits) -> None:
        """Add puts and deletes of distinct keys, all or none.

        Raises:
            LimitError: as for `write`.
        """
        count = len(self._by_key)
        size_bytes = self.size_bytes
        for mutation in mutations:
            old = self._by_key.get(mutation.key)
            count += old is None
            size_bytes += len(mutation.value) + (len(mutation.key) if old is None else -len(old.value))
        limits.check_commit(count, size_bytes)
        self.size_bytes = size_bytes
        if self._in_order is None and count > WINDOW_KEYS_MAX:
            self._in_order = SortedList(self._by_key)
        if self._in_order is not None:
            self._in_order.update([mutation.key for mutation in mutations if mutation.key not in self._by_key])
        self._by_key.update({mutation.key: mutation for mutation in mutations})

    @contextmanager
    def all_or_none(self) -> Iterator[None]:
        """Take back the writes of a block that raises an error."""
        before = self._by_key.copy(), self.size_bytes
        try:
            yield
        except BaseException:
            (self._by_key, self.size_bytes) = before
            self._in_order = None
            raise

    def discard(self, keys: Iterable[bytes]) -> None:
        """Remove the mutations of these keys."""
        for key in keys:
            if (old := self._by_key.pop(key, None)) is not None:
                self.size_bytes -= len(key) + len(old.value)
                if self._in_order is not None:
                    self._in_order.remove(key)

    def update(self, key: bytes, step: Step, limits: Limits, ttl_ms: int = 0) -> None:
        """Add an atomic operation. After a put or delete of the key, the operation is evaluated at once.

        `ttl_ms` applies if the operation creates the key. So it has no effect after a put or an earlier operation.

        Raises:
            LimitError: as for `write`; or the key has too many operations, or its value would be too long.
            BoundsError, WrongTypeError: the operation fails on the value of the earlier write.
        """
        old = self.written(key)
        lifetime = ttl_ms if old is None or old.op is MutationOp.DELETE else old.ttl_ms
        if old is not None and old.op is not _UPDATE:
            self.write(Mutation(_PUT, key, updated(key, value_of(old), (step,)), lifetime), limits)
            return
        steps = (step,) if old is None else _with_step(decode_steps(old.value), step)
        if len(steps) > STEPS_MAX:
            raise LimitError("operations_per_key_max", STEPS_MAX, len(steps))
        self.write(Mutation(_UPDATE, key, encode_steps(steps), lifetime), limits)
        self.has_updates = True

    def updates(self) -> list[Mutation]:
        """The atomic operations that the store has to evaluate."""
        return [mutation for mutation in self._by_key.values() if mutation.op is _UPDATE]

    def written(self, key: bytes) -> Mutation | None:
        """The put, delete or update of a key, or None. A lock is not a write."""
        found = self._by_key.get(key)
        return None if found is None or found.op is _LOCK else found

    def next_written(self, wanted: KeyRange, *, reverse: bool) -> Mutation | None:
        """The first put, delete or update in a range, in scan direction."""
        return next((found for found in self._within(wanted, reverse=reverse) if found.op is not _LOCK), None)

    def deletes_in(self, wanted: KeyRange, *, reverse: bool, limit: int) -> int:
        """The number of deletes among the first `limit` mutations of a range, in scan direction."""
        return sum(found.op is MutationOp.DELETE for found in islice(self._within(wanted, reverse=reverse), limit))

    def _within(self, wanted: KeyRange, *, reverse: bool) -> Iterator[Mutation]:
        if not self._by_key or wanted.is_empty:
            return iter(())
        if self._in_order is None:
            self._in_order = SortedList(self._by_key)
        keys = self._in_order.irange(wanted.start, wanted.end or None, (True, False), reverse=reverse)
        return map(self._by_key.__getitem__, keys)

    def mutations(self) -> Iterator[Mutation]:
        """The updates in key order, and then the other mutations in key order."""
        ordered = map(self._by_key.__getitem__, self._in_order or sorted(self._by_key))
        return iter(sorted(ordered, key=lambda one: one.op is not _UPDATE)) if self.has_updates else ordered


def mutations_of(changes: Mapping[bytes, BytesLike | None], ttl: Duration | None, limits: Limits) -> list[Mutation]:
    """Puts, and deletes for the keys whose value is None. Raises LimitError, UsageError or TypeError."""
    ttl_ms = checked_ttl(ttl)
    return [
        Mutation(MutationOp.DELETE, checked_key(key))
        if value is None
        else Mutation(_PUT, checked_key(key, limits.key_bytes_max), checked_value(value, limits), ttl_ms)
        for key, value in changes.items()
    ]


def value_of(mutation: Mutation) -> bytes | None:
    """The value that the transaction reads after a put or delete."""
    assert mutation.op is not _UPDATE
    return mutation.value if mutation.op is _PUT else None


def updated(key: bytes, value: bytes | None, steps: Sequence[Step]) -> bytes:
    """The value after atomic operations.

    Raises:
        BoundsError, WrongTypeError, LimitError: an operation fails.
    """
    outcome = apply_steps(key, value, steps)
    if not isinstance(outcome, bytes):
        raise error_of(outcome)
    return outcome


def _with_step(steps: tuple[Step, ...], step: Step) -> tuple[Step, ...]:
    """Append a step. It is merged with a preceding step of the same kind if no bound has to be checked between them."""
    match steps[-1], step:
        case Add(first, None, None), Add(second, low, high) if INTEGER_MIN <= first + second <= INTEGER_MAX:
            return (*steps[:-1], Add(first + second, low, high))
        case Min(first), Min(second):
            return (*steps[:-1], Min(min(first, second)))
        case Max(first), Max(second):
            return (*steps[:-1], Max(max(first, second)))
        case Append(head), Append(tail):
            return (*steps[:-1], Append(head + tail))
        case _:
            return (*steps, step)
