"""Applies the limits of roles to the requests of one router, and counts the load of each user.

Limits hold for the whole cluster. Each second, a router reports the rates that it has allowed, and learns the rates of
the other routers and the stored bytes (`RoleUsage`).

- All users of a role share its limits. A user with several roles is subject to the limits of each.
- Administrators have no limits.
- A request that ends a transaction is never refused because of the storage quota, and has a separate rate limit.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from nokv.access.draining import Purpose, purpose_of, stored_pairs
from nokv.access.rates import RateLimit, TokenBucket
from nokv.access.rights import Caller, KeySet
from nokv.proto import kv
from nokv.proto.access import BUSY_SHARE, AccessPolicy, Role, RoleUsage, over_quota, throttling
from nokv.proto.control import TsoRequest
from nokv.proto.errors import ErrorDetail
from nokv.proto.frame import Kind
from nokv.proto.stats import UserLoad
from nokv.settings.units import size_text

TIMESTAMPS_PER_S: Final = 128_000
TIMESTAMPS_BURST_MS: Final = 250
TIMESTAMPS_COST_MIN: Final = 4
"""TIMESTAMPS_PER_S lets one user take half of a router's budget of timestamps (nokv.router.timestamps). Each request
counts as at least TIMESTAMPS_COST_MIN timestamps, so that a burst of small requests takes less than half of the places
for waiting requests."""
CONTROL_PER_S: Final = 500
"""Maximum rate of one user's requests to the manifest process, apart from requests for timestamps. They are limited
because this process also runs the oracle."""
AUXILIARY_FACTOR: Final = 8
AUXILIARY_PER_S_MIN: Final = 1000
"""Requests that end transactions or wait have their own rate limit. It is AUXILIARY_FACTOR times the role's rate, and
at least AUXILIARY_PER_S_MIN."""
EARLY_REPORT_MS: Final = 20
"""A router sends an additional report when it begins to use much of a role's request rate (`Quotas.early_rates`). This
is the shortest time between two such reports."""

UNMEASURED_REPORTS: Final = 3
"""The measured size of a role usually includes a write after this many reports of the router."""
UNMEASURED_BYTES_MIN: Final = 1 << 20
"""Writes wait for the next measurement if the estimated size exceeds the limit by more than a tenth, and by more than
this many bytes."""
UNMEASURED_WAIT_MS: Final = 200
RESERVE_BYTES_MIN: Final = 16 << 20
"""Minimum size of the reserve for writes that drain data (draining.py). The reserve is half of the role's limit if that
is more. Garbage collection makes the reserve available again."""
CLEANUP_BYTES_MAX: Final = 16 << 20
"""Requests with Purpose.REMOVES may write this many bytes beyond the reserve, so that a role can still remove data when
the reserve is used up."""

COUNTED_USERS_MAX: Final = 512
"""Maximum number of users with their own counters. All counters must fit into the router's status file."""
OTHER_USERS: Final = "(others)"

_READS: Final = frozenset(map(int, kv.READ_KINDS - {Kind.KV_REFRESH}))
_PREWRITES: Final = frozenset(map(int, kv.PREWRITE_KINDS))
_WRITES: Final = frozenset(map(int, (*kv.COMMIT_KINDS, *kv.STAMPED_KINDS, *_PREWRITES, Kind.KV_DELETE_RANGE)))
_FIRST_CONTROL_KIND: Final = int(Kind.TSO)


class _RoleRate:
    """The limit for the requests of a role."""

    def __init__(self, role: Role) -> None:
        self.limit: Final = RateLimit(role.max_rate)
        self.auxiliary: Final = TokenBucket(max(AUXILIARY_PER_S_MIN, AUXILIARY_FACTOR * role.max_rate))
        self.text: Final = f"role {role.name} may send {role.max_rate} requests per second"


class _RoleBytes:
    """The limit for the bytes under the prefixes that a role may write."""

    def __init__(self, role: Role) -> None:
        self.role: Final = role
        self.stored_bytes = 0
        self._keys: Final = KeySet(role.write)
        self._written_bytes = self._cleanup_bytes = 0
        self._reserve_from = 0
        """The stored bytes when the reserve was first used. The reserve begins there and not at the limit, because the
        limit may have been set far below the stored bytes."""
        self._bases: Final[deque[int]] = deque(maxlen=UNMEASURED_REPORTS)
        """For each of the last reports, the measured size minus `_written_bytes` at that time. Measurements lag behind
        the writes, so the current size is estimated as the oldest of these values plus the present `_written_bytes`."""

    def end_period(self) -> None:
        """End the period of one report, and begin the next period."""
        self._bases.append(self.stored_bytes - self._written_bytes)
        if self.stored_bytes < self.role.max_bytes:
            self._cleanup_bytes = self._reserve_from = 0

    def refusal(self, request: object, size_bytes: int, *, drains: bool) -> ErrorDetail | None:
        """Count a write, or return its refusal."""
        role = self.role
        limit = self.role.max_bytes
        if not any(self._keys.has(key) for key, _value in stored_pairs(request)):
            return None
        estimate = self._written_bytes + (self._bases[0] if self._bases else self.stored_bytes)
        is_near = max(estimate, self.stored_bytes) >= limit
        purpose = purpose_of(request, drains=drains, counts=self._keys.has) if is_near else Purpose.ADDS
        if purpose <= Purpose.DRAINS:
            if self.stored_bytes >= limit:
                limit = self._reserve_from = self._reserve_from or self.stored_bytes
                # Charge a claim of queue items for the most items that it may take. This is done only when the quota is
                # full: below the quota, claims that find few items would inflate the estimate and delay writes.
                if isinstance(request, kv.SequenceRequest) and request.claim is not None:
                    size_bytes *= request.claim.limit
            limit += max(role.max_bytes // 2, RESERVE_BYTES_MIN)
        if self.stored_bytes < limit:
            if estimate > limit + max(role.max_bytes // 10, UNMEASURED_BYTES_MIN):
                return throttling(f"role {role.name} is near its limit of bytes", UNMEASURED_WAIT_MS)
            self._written_bytes += size_bytes
            return None
        if purpose is Purpose.REMOVES and self._cleanup_bytes + size_bytes <= CLEANUP_BYTES_MAX:
            self._cleanup_bytes += size_bytes
            return None
        return over_quota(
            f"role {role.name} may store {size_text(role.max_bytes)}, and its prefixes have {self.stored_bytes:,} "
            "bytes: raise the limit, or delete keys and wait for garbage collection (gc.lifetime_ms)"
        )


class Account:
    """The limits and counters of one user in one router. Times are monotonic milliseconds."""

    __slots__ = ("_control", "_timestamps", "is_limited", "load", "rates", "sizes", "user")

    def __init__(self, user: str, load: UserLoad) -> None:
        self.user: Final = user
        self.load: Final = load
        self.is_limited = False
        self.rates: Sequence[_RoleRate] = ()
        self.sizes: Sequence[_RoleBytes] = ()
        self._timestamps: Final = TokenBucket(TIMESTAMPS_PER_S, TIMESTAMPS_BURST_MS)
        self._control: Final = TokenBucket(CONTROL_PER_S)

    def admit(
        self, kind: int, request: object, size_bytes: int, trace: int, now_ms: int, *, drains: bool = False
    ) -> ErrorDetail | None:
        """Count a request that the user's permissions allow, or return its refusal. `trace` identifies its call."""
        is_read = kind in _READS
        if not is_read and kind not in _WRITES:
            return self._auxiliary_refusal(kind, request, now_ms) if self.is_limited else None
        keys = 1 if type(request) is kv.GetRequest else _key_count(request)
        if self.rates:
            call_id = self.user, trace
            wait_ms, text = max((rate.limit.reserve(call_id, keys, now_ms), rate.text) for rate in self.rates)
            if wait_ms:
                return throttling(text, wait_ms)
            for rate in self.rates:
                rate.limit.use(call_id, locks=kind in _PREWRITES)
        if is_read:
            self.load.reads += keys
            return None
        for size in self.sizes:
            if refusal := size.refusal(request, size_bytes, drains=drains):
                return refusal
        self.load.writes += keys
        return None

    def _auxiliary_refusal(self, kind: int, request: object, now_ms: int) -> ErrorDetail | None:
        if isinstance(request, TsoRequest):
            if wait_ms := self._timestamps.take(max(request.count, TIMESTAMPS_COST_MIN), now_ms):
                return throttling(f"a user may take {TIMESTAMPS_PER_S} timestamps per second", wait_ms)
        elif kind >= _FIRST_CONTROL_KIND:
            if wait_ms := self._control.take(1, now_ms):
                return throttling(f"a user may send {CONTROL_PER_S} requests per second to the control plane", wait_ms)
        else:
            for rate in self.rates:
                if wait_ms := rate.auxiliary.take(1, now_ms):
                    return throttling(rate.text, wait_ms)
        return None


class Quotas:
    """The accounts of all users of one router."""

    def __init__(self) -> None:
        self._roles: dict[str, Role] = {}
        self._roles_of: dict[str, tuple[str, ...]] = {}
        self._gateway_roles: set[str] = set()
        self._rates: dict[str, _RoleRate] = {}
        self._sizes: dict[str, _RoleBytes] = {}
        self._accounts: dict[str, Account] = {}
        self._loads: dict[str, UserLoad] = {}
        self._reported_ms = self._checked_ms = 0
        self._reported: dict[str, float] = {}
        self._claimed: dict[str, float] = {}
        """The roles that `early_rates` has reported since the last regular report. This router reports each role's full
        rate limit as used, so that the other routers lower their shares."""

    def set_policy(self, policy: AccessPolicy) -> None:
        """Switch to the users and roles of a new policy.

        Unchanged roles keep their state. The caller must then get each account again with `account`.
        """
        roles = {role.name: role for role in policy.roles}
        kept = {name for name, role in roles.items() if self._roles.get(name) == role}
        self._rates = {
            name: self._rates[name] if name in kept else _RoleRate(role)
            for name, role in roles.items()
            if role.max_rate
        }
        self._sizes = {
            name: self._sizes[name] if name in kept else _RoleBytes(role)
            for name, role in roles.items()
            if role.max_bytes
        }
        self._roles, self._roles_of = roles, {user.name: user.roles for user in policy.users}
        self._gateway_roles = {name for user in policy.users if user.password_hash for name in user.roles}
        self._accounts = {name: one for name, one in self._accounts.items() if name in self._roles_of}
        self._loads = {name: one for name, one in self._loads.items() if name in self._roles_of or name == OTHER_USERS}

    def set_usage(self, usage: Mapping[str, RoleUsage], own: tuple[int, int]) -> None:
        """Use the newest usage of the roles. `own` identifies this router by its store and its index."""
        for name, used in usage.items():
            if name in self._sizes:
                self._sizes[name].stored_bytes = used.stored_bytes
            if name in self._rates:
                self._rates[name].limit.share_with([rate for store, at, rate in used.rates if (store, at) != own])

    def account(self, caller: Caller) -> Account:
        """The account of a caller.

        A Redis gateway writes on behalf of all users who have a password. So the byte limits of these users' roles
        apply to the gateway's account too.
        """
        account = self._accounts.get(caller.user)
        if account is None:
            name = caller.user if caller.user and len(self._loads) < COUNTED_USERS_MAX else OTHER_USERS
            account = Account(caller.user, self._loads.setdefault(name, UserLoad(name)))
        if caller.user:
            self._accounts[caller.user] = account
            account.is_limited = not caller.rights.admin
            own = self._roles_of[caller.user] if account.is_limited else ()
            served = self._gateway_roles if account.is_limited and caller.rights.gateway else ()
            account.rates = [self._rates[name] for name in own if name in self._rates]
            account.sizes = [self._sizes[name] for name in sorted({*own, *served}) if name in self._sizes]
        return account

    def take_rates(self, now_ms: int) -> dict[str, float]:
        """The requests per second of each limited role since the last call, for the router's report."""
        passed_ms = max(1, now_ms - self._reported_ms)
        self._reported_ms = now_ms
        rates = {name: rate.limit.used * 1000 / passed_ms for name, rate in self._rates.items() if rate.limit.used}
        for rate in self._rates.values():
            rate.limit.used = 0
        for size in self._sizes.values():
            size.end_period()
        self._reported = rates | self._claimed
        self._claimed = {}
        return self._reported

    def early_rates(self, now_ms: int) -> dict[str, float]:
        """The rates for an additional, early report if a role has become busy (BUSY_SHARE). Empty if no such report is
        needed."""
        if not self._rates or now_ms < self._checked_ms + EARLY_REPORT_MS:
            return {}
        self._checked_ms = now_ms
        busy = {
            name: float(rate.limit.per_s)
            for name, rate in self._rates.items()
            if self._reported.get(name, 0) < BUSY_SHARE * rate.limit.per_s <= rate.limit.used
        }
        if not busy:
            return {}
        self._claimed = self._claimed | busy
        self._reported = self._reported | busy
        return self._reported

    def loads(self) -> tuple[UserLoad, ...]:
        """The counters of the users that have sent requests."""
        return tuple(replace(load) for load in self._loads.values() if load.received_bytes)


def _key_count(request: object) -> int:
    if isinstance(request, kv.OnePhaseRequest | kv.PrewriteRequest):
        return len(request.mutations)
    if isinstance(request, kv.LookupRequest) and request.pages:
        return max(len(request.pages), len(request.keys))
    if isinstance(request, kv.BatchGetRequest | kv.LookupRequest):
        return len(request.keys) or 1
    return len(request.appended) or 1 if isinstance(request, kv.SequenceRequest) else 1
