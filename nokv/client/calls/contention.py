"""What a client knows about contended keys: the reservation of one call, and the keys for which calls usually wait.

The first attempt of a call reserves nothing, because most calls meet no conflict. On a hot key, however, each first
attempt fails, and its requests slow down the transaction that has the key. So a call reserves before its first attempt
if the last two calls of the same function had to wait for the same keys. `put_many` knows its keys in advance, so it
reserves a key as soon as one previous call had to wait for that key.
"""

import math
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum
from itertools import chain, islice
from typing import Final, NamedTuple

from nokv.client.key_range import successor
from nokv.commits.content import BATCH_KEYS_MAX, range_with
from nokv.proto.ids import Ts
from nokv.proto.kv import Span
from nokv.proto.waiting.reservations import HOLD_MS_MAX, RESERVED_KEYS_MAX, RESERVED_RANGES_MAX, WAIT_MS_MAX

HOLD_MS_MIN: Final = 250
"""Shortest reservation. An attempt takes a few milliseconds, but a busy machine can delay its process."""
WAIT_MS_MIN: Final = 500
"""How long a request waits at a leader unless the queue is long. The client cannot tell a waiting leader from a hanging
one, so it notices a hang this much later."""
FUNCTIONS_MAX: Final = 256
"""Functions whose hot keys a client remembers."""
MANY_KEYS: Final = "put_many"
"""The name under which `HotKeys` records blind writes, such as `put_many`, which have no transaction function."""
LOOPS: Final = "attempts"
"""The name under which `HotKeys` records all loops over `attempts`, which have no transaction function."""


class Strictness(Enum):
    """Whether a reservation asks the leaders to refuse callers that do not queue. The state of a reservation only
    changes to later members of this enum."""

    NOT_YET = "no attempt has had the reservation"
    NEXT = "the current attempt is the first to have the reservation"
    STRICT = "an attempt has had the reservation, so a further attempt needs more protection"
    NEVER = "a reservation has refused a nested call, and a transaction must not block its own nested calls"


@dataclass
class Renewal:
    """The state of a reservation that its client renews until the `deadline` of its call."""

    deadline: float
    parts_sent: int | None
    """How many parts of the reservation were sent since a leader last lost it. None while the call still waits for some
    parts to be granted."""


class Reservation:
    """The keys that one call reserves at their leaders before each further attempt."""

    __slots__ = (
        "attempt_s",
        "contended",
        "is_in_use",
        "is_queued",
        "is_renewed",
        "keys",
        "priority",
        "ranges",
        "strictness",
        "trace",
        "waited_s",
    )

    def __init__(self, keys: Iterable[bytes] = (), attempt_s: float = 0.0, waited_s: float = 0.0) -> None:
        self.keys = tuple(sorted(keys))
        self.ranges: tuple[tuple[bytes, bytes], ...] = ()
        """Keys that a serializable transaction reads. They are reserved in the regions of `keys`."""
        self.attempt_s = attempt_s
        """The duration of the last attempt."""
        self.waited_s = waited_s
        """The duration of the last wait in the queue."""
        self.priority = Ts(0)
        """The first timestamp of the call, or 0 if the call has none yet. Leaders grant lower values first."""
        self.trace = 0
        """The trace id by which leaders recognise the writes of the call. It is 0 until a leader is asked."""
        self.contended: set[bytes] = set()
        """The keys that other calls have reserved too."""
        self.strictness = Strictness.NOT_YET
        self.is_queued = False
        """Whether a leader may have this reservation."""
        self.is_renewed = False
        """Whether the client renews the reservation during the current attempt, and releases it afterwards."""
        self.is_in_use = False
        """Whether the program's code runs under this reservation. This can be true even if no leader has granted the
        reservation."""

    @property
    def hold_ms(self) -> int:
        """How long the next attempt may take without a renewal."""
        return HOLD_MS_MAX if self.is_renewed else min(HOLD_MS_MAX, int(1000 * self.needed_s))

    @property
    def needed_s(self) -> float:
        """How long the next attempt will probably take at most."""
        return HOLD_MS_MIN / 1000 + 2 * self.attempt_s

    @property
    def parts(self) -> int:
        """The number of parts in which the keys are sent. Each part has at most RESERVED_KEYS_MAX keys."""
        return max(1, math.ceil(len(self.keys) / RESERVED_KEYS_MAX))

    @property
    def wait_ms(self) -> int:
        """How long the next request should wait. The time grows with the last wait, because frequent requests from a
        long queue would slow down the transaction that has the keys."""
        return min(WAIT_MS_MAX, max(WAIT_MS_MIN, int(2000 * self.waited_s)))

    def add_conflict(self, key: bytes, written: Iterable[bytes], start_ts: Ts, attempt_s: float) -> None:
        """Record an attempt that has failed because of `key`. The next attempt probably writes the same keys."""
        written = list(written)
        # After the first conflict, do not reserve a key that the transaction has only read. Many transactions may read
        # that key, and one change would make all their retries run one after the other.
        is_wanted = key and (self.priority or key in written or not written)
        self.add_keys(chain(written, (key,) if is_wanted else ()), self.keys[:RESERVED_KEYS_MAX])
        self.priority = self.priority or start_ts
        self.attempt_s = attempt_s

    def add_reads(self, key: bytes, spans: Sequence[Span]) -> None:
        """Reserve the reads of an attempt that has failed because of `key`.

        A reservation has at most RESERVED_RANGES_MAX ranges, and the read that has changed comes first. If there are
        more reads and the reservation needs renewals, the reads of single keys are reserved like writes.
        """
        if len(spans) > RESERVED_RANGES_MAX and self.needs_renewal:
            self.add_keys([start for start, end in spans if end is None], self.keys)
            spans = [(start, end) for start, end in spans if end is not None]
        ranges = [(start, successor(start) if end is None else end) for start, end in spans]
        changed = range_with(ranges, key)
        wanted = chain(() if changed is None else (changed,), self.ranges, ranges)
        self.ranges = tuple(islice(dict.fromkeys(wanted), RESERVED_RANGES_MAX))

    def add_keys(self, new: Iterable[bytes], kept: Iterable[bytes]) -> None:
        """Reserve new keys, and those that are kept from earlier attempts."""
        self.keys = tuple(sorted(dict.fromkeys(chain(new, kept))))

    @property
    def needs_renewal(self) -> bool:
        """Whether the reservation must be renewed to last for the whole next attempt. Without renewals, it ends after
        `hold_ms` or with the call's first write."""
        is_large = len(self.keys) > BATCH_KEYS_MAX or 1000 * self.needed_s > HOLD_MS_MAX
        return is_large or self.strictness in (Strictness.NEXT, Strictness.STRICT)

    def begin_attempt(self, left_s: float) -> None:
        """Decide whether the next attempt's reservation is strict and renewed. It usually becomes strict only after an
        attempt with the reservation has failed. It is strict at once if `left_s` may not suffice for another attempt
        after the next one."""
        is_last = self.strictness is Strictness.NOT_YET and self.priority and left_s < 3 * self.attempt_s
        if is_last or self.strictness is Strictness.NEXT:
            self.strictness = Strictness.STRICT
        self.is_renewed = self.needs_renewal

    def granted(self, hold_ms: int) -> None:
        """Record that all leaders have granted the reservation. With `hold_ms` 0, the call has only waited for its
        turn, and the leaders keep no reservation."""
        self.is_queued = hold_ms > 0
        if self.is_queued and self.strictness is Strictness.NOT_YET:
            self.strictness = Strictness.NEXT

    def use(self) -> None:
        """Record that the current task or thread runs the program's code under this reservation."""
        self.is_in_use = True
        _in_use.set(self)


_in_use: Final[ContextVar[Reservation | None]] = ContextVar("nokv_reservation", default=None)


def note_refusal() -> None:
    """Record that a write was refused because of a reservation, which may belong to an enclosing transaction.

    From now on, that transaction's reservation is never strict, so leaders admit a repeated write. Otherwise the
    transaction could block the calls that its own function makes.
    """
    outer = _in_use.get()
    if outer is not None and outer.is_in_use:
        outer.strictness = Strictness.NEVER


def is_nested() -> bool:
    """Whether the caller runs inside a transaction with a reservation. Such a caller must not queue, because it could
    wait for that transaction."""
    outer = _in_use.get()
    return outer is not None and outer.is_in_use


class _History(NamedTuple):
    keys: tuple[bytes, ...]
    attempt_s: float
    waited_s: float
    is_repeated: bool

    def reservation(self, keys: Iterable[bytes]) -> Reservation:
        return Reservation(keys, self.attempt_s, self.waited_s)


class HotKeys:
    """The keys for which the last calls of each function have waited. Any thread may use this object."""

    def __init__(self) -> None:
        self._by_function: dict[Hashable, _History] = {}

    def predict(self, function: Hashable) -> Reservation | None:
        """The reservation for the first attempt of a call, or None."""
        history = self._by_function.get(function)
        return history.reservation(history.keys) if history is not None and history.is_repeated else None

    def predict_for(self, keys: Collection[bytes]) -> Reservation | None:
        """The reservation for the first attempt of a write of these keys, or None."""
        history = self._by_function.get(MANY_KEYS)
        hot = [] if history is None else [key for key in history.keys if key in keys]
        return history.reservation(hot) if history is not None and hot else None

    def record(
        self, function: Hashable, reservation: Reservation | None, written: Collection[bytes], attempt_s: float = 0.0
    ) -> None:
        """Record a call whose last attempt has committed the keys `written` in `attempt_s` seconds."""
        previous = self._by_function.pop(function, None)
        if reservation is None:
            return
        keys = tuple(key for key in reservation.keys if key in reservation.contended and key in written)
        if not keys:
            return
        repeated = tuple(key for key in keys if key in previous.keys) if previous is not None else ()
        if len(self._by_function) >= FUNCTIONS_MAX:
            self._by_function.clear()
        history = _History(repeated or keys, attempt_s, reservation.waited_s, bool(repeated))
        self._by_function[function] = history

    def record_timeout(self, function: Hashable) -> None:
        """Record that a call has left the queue because it needed the remaining time for its attempt.

        This halves the expected duration of an attempt, so the next call waits longer. Otherwise one slow attempt could
        make all later calls leave before their turn.
        """
        history = self._by_function.get(function)
        if history is not None:
            self._by_function[function] = history._replace(attempt_s=history.attempt_s / 2)


tenant: Final[ContextVar[str]] = ContextVar("nokv_tenant", default="")
"""Set by a program that runs the same functions for several users. The hot keys of one user are then not reserved for
the calls of another, and their writes do not share requests."""


def identity_of(function: Callable[..., object]) -> Hashable:
    """A value that is equal for all calls of a function, also if each call makes a new closure or bound method."""
    inner = getattr(function, "__wrapped__", None) or getattr(function, "func", function)
    code: Hashable = getattr(inner, "__code__", None)
    return id(type(inner) if code is None else code), tenant.get()


class WaitOutcome(Enum):
    """How a wait for a reservation has ended."""

    GRANTED = "all leaders have granted the reservation"
    STILL_QUEUED = "the time has ended while older calls had the keys"
    NO_QUEUE = "a leader was not asked or has refused, or a lock has stayed"
