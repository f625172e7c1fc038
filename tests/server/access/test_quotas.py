"""A role gets its rate and its bytes and no more, and no user takes what all users share."""

from collections import Counter
from heapq import heappop, heappush

import pytest

from nokv.access.draining import Purpose, purpose_of
from nokv.access.policy import PolicyError, policy_of, record_changes
from nokv.access.quotas import CLEANUP_BYTES_MAX, CONTROL_PER_S, UNMEASURED_REPORTS, Account, Quotas
from nokv.access.rates import RateLimit
from nokv.access.requests import RULES
from nokv.access.rights import NO_RIGHTS, Callers
from nokv.access.shares import Shares
from nokv.proto import kv
from nokv.proto.access import (
    AccessChange,
    AccessPolicy,
    AddRole,
    GrantRights,
    LimitRole,
    RevokeRights,
    Role,
    RoleUsage,
    User,
    is_throttling,
)
from nokv.proto.control import TsoRequest
from nokv.proto.fixed_texts import QUOTA
from nokv.proto.frame import Kind
from nokv.proto.gateway_keys import COUNTS, MARK, SWEEPS
from nokv.proto.replication.cluster_records import ClusterRecords
from tests.server.access.samples import EPOCH, TS

NOW_MS = 1_000_000
MIB = 1 << 20
GET = kv.GetRequest(EPOCH, b"a/1", TS)
COMMIT = kv.CommitRequest(EPOCH, (b"a/1",), TS, TS)


class Router:
    """Ann and Bob have the limited role. Eve and the gateway may write the same keys."""

    def __init__(self, *, stored_bytes: int = 0, **limits: int) -> None:
        roles = (
            Role("app", write=(b"a/", b"_table/t/"), **limits),
            Role("free", write=(b"",)),
            Role("redis", write=(b"",), gateway=True),
            Role("admin", admin=True),
        )
        held = {"ann": ("app",), "bob": ("app", "free"), "eve": ("free",), "gw": ("redis",), "ops": ("app", "admin")}
        policy = AccessPolicy(True, tuple(User(name, (name,), own, "scrypt$") for name, own in held.items()), roles)
        self.callers, self.quotas = Callers(policy), Quotas()
        self.quotas.set_policy(policy)
        self.quotas.set_usage({"app": RoleUsage(stored_bytes)}, (1, 0))

    def account(self, user: str) -> Account:
        return self.quotas.account(self.callers.of(user))

    def passed(self, user: str, kind: Kind, request: object, count: int = 1, size_bytes: int = 100) -> int:
        account = self.account(user)
        return sum(account.admit(kind, request, size_bytes, trace, NOW_MS) is None for trace in range(count))


def write(key: bytes, op: kv.MutationOp = kv.MutationOp.PUT) -> kv.OnePhaseRequest:
    return kv.OnePhaseRequest(EPOCH, (kv.Mutation(op, key),), TS)


@pytest.mark.parametrize("keys", [1, 5])
def test_callers_beyond_the_rate_get_equal_turns_and_are_refused_once_for_each(keys: int) -> None:
    limit, served, refused = RateLimit(100), Counter[int](), Counter[tuple[int, int]]()
    due = [(NOW_MS, caller) for caller in range(40)]
    while due[0][0] < NOW_MS + 30_000:
        now_ms, caller = heappop(due)
        call = caller, served[caller]
        if wait_ms := limit.reserve(call, keys, now_ms):
            refused[call] += 1
        else:
            limit.use(call)
            served[caller] += 1
        heappush(due, (now_ms + (wait_ms or 1), caller))
    assert served.total() * keys == pytest.approx(3100, abs=10)
    assert max(served.values()) - min(served.values()) <= 1
    assert max(refused.values()) == 1


def test_a_call_with_many_keys_counts_for_one_second_and_does_not_wait_while_it_has_locks() -> None:
    limit = RateLimit(100)
    for _ in range(10):
        assert not limit.reserve("large", 1000, NOW_MS)
        limit.use("large", locks=True)
    assert limit.used == 109
    assert limit.reserve("next", 1, NOW_MS)


def test_the_users_of_a_role_share_its_rate_and_can_still_end_transactions() -> None:
    router = Router(max_rate=10)
    assert [router.passed(user, Kind.KV_GET, GET, 50) for user in ("ann", "bob", "eve", "ops")] == [10, 0, 50, 50]
    assert router.passed("ann", Kind.KV_COMMIT, COMMIT, 2000) == 1000


@pytest.mark.parametrize(("elsewhere", "left"), [(20.0, 80), (100.0, 50)])
def test_a_router_gets_the_rate_that_others_leave_and_at_least_an_equal_share(elsewhere: float, left: int) -> None:
    router = Router(max_rate=100)
    router.quotas.set_usage({"app": RoleUsage(0, ((1, 0, 70.0), (2, 0, elsewhere)))}, (1, 0))
    assert router.passed("ann", Kind.KV_GET, GET, 200) == left


def test_a_full_role_refuses_only_new_values_of_its_users_under_its_prefixes() -> None:
    router = Router(max_bytes=MIB, stored_bytes=MIB)
    assert router.account("ann").admit(Kind.KV_ONE_PHASE, write(b"a/1"), 100, 0, NOW_MS).field == QUOTA
    users = "bob", "gw", "eve", "ops"
    assert [router.passed(user, Kind.KV_ONE_PHASE, write(b"a/1")) for user in users] == [0, 0, 1, 1]
    assert router.passed("bob", Kind.KV_ONE_PHASE, write(b"b/1"))
    assert router.passed("ann", Kind.KV_ONE_PHASE, write(b"a/1", kv.MutationOp.DELETE))
    assert router.passed("ann", Kind.KV_COMMIT, COMMIT)
    assert router.passed("ann", Kind.KV_ONE_PHASE, write(b"_table/t/"))


@pytest.mark.parametrize(("limit", "stored", "reserve"), [(1, 1, 16), (1, 500, 16), (100, 100, 50)])
def test_draining_has_a_reserve_that_garbage_collection_refills(limit: int, stored: int, reserve: int) -> None:
    router = Router(max_bytes=limit * MIB)

    def drains_after(added: int) -> bool:
        router.quotas.set_usage({"app": RoleUsage((stored + added) * MIB)}, (1, 0))
        return router.account("ann").admit(Kind.KV_ONE_PHASE, write(b"a/1"), 100, 0, NOW_MS, drains=True) is None

    assert list(map(drains_after, (0, reserve - 1, reserve, 1, reserve))) == [True, True, False, True, False]
    assert router.passed("ann", Kind.KV_ONE_PHASE, write(b"_table/t/"), 100, MIB) == CLEANUP_BYTES_MAX // MIB


@pytest.mark.parametrize(
    ("key", "size_bytes", "passes"),
    [
        (b"a/list" + MARK, 60, True),
        (SWEEPS + b"1", 540, True),
        (b"a/zset" + MARK + bytes(8) + COUNTS + bytes(6), 1300, True),
        (b"a/zset" + MARK + bytes(8) + b"s" + COUNTS + bytes(6), 1, False),
        (b"a/list" + MARK, 25_000, False),
        (b"a/zset" + MARK + bytes(8) + COUNTS + bytes(6), 2000, False),
        (b"a/list" + MARK + b"element", 1, False),
        (b"a/list" + MARK + b"element" + MARK, 1, False),
    ],
)
def test_a_full_role_and_a_full_disk_accept_the_records_of_a_pop(key: bytes, size_bytes: int, passes: bool) -> None:
    mutations = kv.Mutation(kv.MutationOp.DELETE, b"a/1"), kv.Mutation(kv.MutationOp.PUT, key, bytes(size_bytes))
    request = kv.OnePhaseRequest(EPOCH, mutations, TS)
    assert Router(max_bytes=MIB, stored_bytes=MIB).passed("gw", Kind.KV_ONE_PHASE, request) == passes
    assert (purpose_of(request, drains=False) is Purpose.REMOVES) == passes


def test_fast_writes_wait_for_the_measurement_instead_of_running_far_beyond_the_limit() -> None:
    router = Router(max_bytes=10 * MIB)
    assert router.passed("ann", Kind.KV_ONE_PHASE, write(b"a/1"), 100, MIB) == 12
    assert is_throttling(router.account("ann").admit(Kind.KV_ONE_PHASE, write(b"a/1"), 1, 0, NOW_MS))
    for _ in range(UNMEASURED_REPORTS):
        router.quotas.take_rates(NOW_MS)
    assert router.passed("ann", Kind.KV_ONE_PHASE, write(b"a/1"))


def test_large_claims_of_idle_workers_do_not_throttle_a_role_that_has_space_again() -> None:
    router = Router(stored_bytes=8 * MIB, max_bytes=8 * MIB)
    marks = (kv.Mark(kv.MutationOp.PUT, b"a/claim:"),)
    claim = kv.SequenceRequest(EPOCH, b"a/intake:1", TS, b"a/job:", claim=kv.Claim(256, marks))
    for second in range(3 * UNMEASURED_REPORTS):
        if second == UNMEASURED_REPORTS:
            router.quotas.set_usage({"app": RoleUsage(7 * MIB)}, (1, 0))
        router.quotas.take_rates(NOW_MS)
        assert router.passed("ann", Kind.KV_SEQUENCE, claim, 32, 300) == 32
    assert router.passed("ann", Kind.KV_ONE_PHASE, write(b"a/1"))


def test_each_user_has_its_own_budget_in_the_control_plane() -> None:
    router = Router()
    assert [router.passed(user, Kind.TSO, TsoRequest(2048), 99) for user in ("ann", "bob", "ops")] == [16, 16, 99]
    assert [router.passed(user, Kind.ROUTES, b"", 999) for user in ("ann", "bob")] == [CONTROL_PER_S] * 2


def test_each_user_leaves_half_of_the_free_places() -> None:
    shares, taken = Shares(64), Counter[str]()
    for user in ("ann", "bob", ""):
        while shares.allows(user):
            shares.add(user, 1)
            taken[user] += 1
    assert taken == {"ann": 32, "bob": 16, "": 16}
    shares.add("ann", -32)
    assert shares.allows("ann")


def changed(*changes: AccessChange) -> Role | None:
    records = ClusterRecords()
    for change in (AddRole(Role("app", write=(b"a/",), max_rate=5, max_bytes=MIB)), *changes):
        records = records.changed(record_changes(records, change))
    return policy_of(records).role("app")


def test_a_limit_stays_until_it_is_removed() -> None:
    monitor = Role("app", monitor=True)
    role = changed(GrantRights(monitor), RevokeRights(monitor), LimitRole("app", max_rate=0))
    assert role == Role("app", write=(b"a/",), max_bytes=MIB)


@pytest.mark.parametrize(
    "change",
    [
        LimitRole("app", -1),
        LimitRole("missing", 1),
        GrantRights(Role("app", admin=True)),
        AddRole(Role("new", admin=True, max_rate=1)),
        AddRole(Role("new", read=(b"a/",), max_bytes=MIB)),
    ],
)
def test_a_limit_that_could_not_apply_is_refused(change: AccessChange) -> None:
    with pytest.raises(PolicyError):
        changed(change)


def test_a_refusal_shows_the_name_of_a_table() -> None:
    request = kv.GetRequest(EPOCH, b'_table/orders/r\x01\n"', TS)
    assert RULES[Kind.KV_GET].check(NO_RIGHTS, request) == r'read the key "_table/orders/r\x01\x0a\x22"'


def test_a_router_claims_its_share_as_soon_as_a_role_becomes_busy() -> None:
    router = Router(max_rate=100)
    reports = []
    for step in range(3):
        router.passed("ann", Kind.KV_GET, GET, 10)
        reports.append(router.quotas.early_rates(NOW_MS + 100 * step))
    assert reports == [{}, {"app": 100}, {}]
