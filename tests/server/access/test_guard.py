"""A router lets a request pass only if the rights of its key allow it, and its replies reveal no keys of others."""

from typing import Final

import msgspec
import pytest
from msgspec import Struct

from nokv.access.policy import record_changes
from nokv.access.requests import RULES, TIMESTAMPS_MAX
from nokv.config import NodeConfig
from nokv.proto import errors, kv
from nokv.proto.access import (
    RIGHTS_UNKNOWN,
    AccessChange,
    AddRole,
    AddUser,
    Freshness,
    RemoveUser,
    RevokeRights,
    Role,
    SwitchAccess,
    User,
    is_denial,
)
from nokv.proto.control import Routing, TsoRequest
from nokv.proto.formats import NEWEST_FORMAT, RaiseFormatRequest
from nokv.proto.frame import Frame, Kind, encode, encode_body, split
from nokv.proto.ids import LATEST, ClusterId, Incarnation, RegionId, StoreId, Ts, WorkerId
from nokv.proto.placement.scheduling import SchedulersRequest
from nokv.proto.public_keys import decode_key
from nokv.proto.region import Region
from nokv.proto.replication.cluster_records import ClusterRecords
from nokv.proto.replication.link import TO_ROUTER
from nokv.proto.waiting.reservations import ReserveReply, ReserveRequest, decode_reserve, decode_reserve_reply
from nokv.router.auth import Allowed, Gate
from nokv.router.dispatch import Dispatcher
from nokv.router.guard import WAIT_MS_MAX, Guard
from nokv.runtime.key_files import new_pair
from tests.server.access.samples import CLIENT_KINDS, EPOCH, FOR_APPLICATIONS, OWN, READS, TS, WRITES, bodies_of

REGION: Final = RegionId(7)
FOREIGN: Final = b"b/secret"
READABLE: Final = b"shared/1"
ROLES: Final = (
    Role("admin", admin=True),
    Role("app", read=(b"shared/",), write=(b"a/",)),
    Role("reader", read=(b"",)),
    Role("writer", write=(b"",)),
    Role("monitor", monitor=True),
    Role("none"),
)
KEYS: Final = {
    name: new_pair().public.decode() for name in (*(role.name for role in ROLES), "listed", "own", "member", "joining")
}


class Router:
    """A router with CURVE, one region, and one user for each role. `listed` and `joining` are in clients.allow."""

    def __init__(self, *, has_curve: bool = True, freshness: Freshness | None = Freshness.CURRENT) -> None:
        config = NodeConfig()
        self.gate = Gate(KEYS["own"].encode() if has_curve else None)
        listed, joining = (Allowed(decode_key(KEYS[name])) for name in ("listed", "joining"))
        self.gate.set_files([listed, joining], [joining])
        self.gate.set_pushed((), (KEYS["member"],))
        self.dispatcher = Dispatcher(config, "test", Incarnation(1))
        self.guard = Guard(config.router, self.dispatcher, self.gate)
        self.records = ClusterRecords()
        self.now_ms = 0
        changes = [change for role in ROLES for change in (AddRole(role), AddUser(_user(role.name)))]
        for change in (*changes, SwitchAccess(True)):
            self.records = self.records.changed(record_changes(self.records, change))
        if freshness is not None:
            self.push(self.records, freshness)

    def push(self, records: ClusterRecords, freshness: Freshness = Freshness.CURRENT) -> None:
        routing = Routing(ClusterId(1), StoreId(1), ((REGION, WorkerId(0)),), records=records, freshness=freshness)
        self.dispatcher.from_link([b"m", TO_ROUTER, encode(Kind.ROUTING, 0, 0, encode_body(routing))])
        self.guard.follow(routing)
        self.guard.forget_keys(0)

    def change(self, change: AccessChange) -> None:
        self.records = self.records.changed(record_changes(self.records, change))
        self.push(self.records)

    def send(self, name: str, message: bytes) -> tuple[list[tuple[bytes, Frame]], list[Frame]]:
        """The frames that reach other processes, with their addresses, and the replies."""
        self.guard.from_client(b"id", KEYS.get(name, ""), message, self.now_ms)
        return self.forwarded(), self.replies()

    def forwarded(self) -> list[tuple[bytes, Frame]]:
        parts = [part for _name, batches in self.dispatcher.take_links(0) for one in batches for part in one.parts]
        return [
            (address, frame) for address, frames in zip(parts[::2], parts[1::2], strict=True) for frame in split(frames)
        ]

    def replies(self) -> list[Frame]:
        shown = [self.guard.to_client(*reply) for reply in self.dispatcher.take_replies(0)]
        assert {identity for identity, _message in shown} <= {b"id"}
        return [frame for _identity, message in shown for frame in split(message)]

    def refusal(self, name: str, kind: int, body: bytes | Struct) -> errors.ErrorDetail | None:
        """The refusal of one request, or None if it has passed."""
        body = body if isinstance(body, bytes) else encode_body(body)
        forwarded, replies = self.send(name, encode(kind, 5, REGION, body, deadline_ms=1000))
        assert len(forwarded) + len(replies) == 1
        return errors.decode_error(replies[0].body) if replies else None

    def reply_to(self, name: str, kind: Kind, reply_kind: Kind, reply: Struct) -> bytes:
        """What the client gets if a worker answers its allowed request with `reply`."""
        ((address, request),), _ = self.send(name, encode(kind, 5, REGION, bodies_of(kind, OWN)[0]))
        self.dispatcher.from_link([b"w0", address, encode(reply_kind, request.request_id, REGION, encode_body(reply))])
        (frame,) = self.replies()
        assert (frame.kind, frame.request_id) == (reply_kind, 5)
        return frame.body


def _user(name: str) -> User:
    return User(name, (KEYS[name],), (name,))


def _get(request_id: int, key: bytes) -> bytes:
    return encode(Kind.KV_GET, request_id, REGION, encode_body(kv.GetRequest(EPOCH, key, LATEST)))


GET: Final = bodies_of(Kind.KV_GET, OWN)[0]
every_kind = pytest.mark.parametrize("kind", CLIENT_KINDS, ids=lambda kind: kind.name)


# ---- every kind -----------------------------------------------------------------------------------------------------


def test_every_kind_of_the_client_plane_has_a_rule() -> None:
    assert set(RULES) == set(CLIENT_KINDS), "add the kind to RULES in nokv/access/requests.py"


@every_kind
def test_a_key_without_rights_is_refused(kind: Kind) -> None:
    router = Router()
    for name in ("none", "listed"):
        assert all(is_denial(router.refusal(name, kind, body)) for body in bodies_of(kind, OWN))


@every_kind
def test_an_application_is_refused_for_the_keys_of_another_and_for_the_cluster(kind: Kind) -> None:
    router = Router()
    refused = {is_denial(router.refusal("app", kind, body)) for body in bodies_of(kind, FOREIGN)}
    assert refused == {kind not in FOR_APPLICATIONS}


@every_kind
def test_administrators_and_nodes_may_send_everything(kind: Kind) -> None:
    router = Router()
    for name in ("admin", "own", "member"):
        assert all(router.refusal(name, kind, body) is None for body in bodies_of(kind, FOREIGN))


@every_kind
def test_the_right_to_all_keys_includes_no_right_for_the_cluster(kind: Kind) -> None:
    router = Router()
    passed = {router.refusal("writer", kind, body) is None for body in bodies_of(kind, FOREIGN)}
    assert passed == {kind in READS or kind in WRITES or kind in FOR_APPLICATIONS}


@every_kind
def test_monitoring_includes_no_keys_and_no_changes(kind: Kind) -> None:
    router = Router()
    passed = any(router.refusal("monitor", kind, body) is None for body in bodies_of(kind, OWN))
    reports = {Kind.STATUS, Kind.STORE_LIST, Kind.OPERATIONS, Kind.SCHEDULERS, Kind.SETTINGS}
    assert passed == (kind in reports | FOR_APPLICATIONS - {Kind.HOLD_SAFE_POINT})


@pytest.mark.parametrize("kind", READS, ids=lambda kind: kind.name)
def test_a_read_passes_for_keys_that_the_user_may_read_or_write(kind: Kind) -> None:
    router = Router()
    assert all(router.refusal("app", kind, request) is None for key in (OWN, READABLE) for request in READS[kind](key))


@pytest.mark.parametrize("kind", sorted(WRITES.keys() - {Kind.KV_RESERVE}), ids=lambda kind: kind.name)
def test_a_write_passes_only_for_keys_that_the_user_may_write(kind: Kind) -> None:
    router = Router()
    assert all(router.refusal("app", kind, request) is None for request in WRITES[kind](OWN))
    for name in ("app", "reader"):
        assert all(router.refusal(name, kind, request) is not None for request in WRITES[kind](READABLE))


def test_a_reservation_passes_without_the_keys_and_ranges_that_the_user_may_only_read() -> None:
    own, shared = (b"a/", b"a0"), (b"shared/", b"shared0")
    request = ReserveRequest(EPOCH, (READABLE, OWN), TS, 1, 1, strict=True, ranges=(shared, own))
    message = encode(Kind.KV_RESERVE, 1, REGION, encode_body(request), deadline_ms=1000) + _get(2, OWN)

    ((_, reserve), (_, get)), replies = Router().send("app", message)

    assert decode_reserve(reserve.body) == ReserveRequest(EPOCH, (OWN,), TS, 1, 1, strict=True, ranges=(own,))
    assert (reserve.deadline_ms, get.request_id, replies) == (1000, 2, [])


def test_a_reservation_of_keys_that_the_user_may_only_read_reaches_no_worker() -> None:
    router, request = Router(), ReserveRequest(EPOCH, (READABLE,), TS, 1, 1)
    forwarded, (reply,) = router.send("app", encode(Kind.KV_RESERVE, 1, REGION, encode_body(request)))
    assert (forwarded, reply.request_id, decode_reserve_reply(reply.body)) == ([], 1, ReserveReply(True))
    assert is_denial(router.refusal("reader", Kind.KV_RESERVE, request))


def test_the_release_of_a_reservation_reaches_the_worker() -> None:
    assert Router().refusal("app", Kind.KV_RESERVE, ReserveRequest(EPOCH, (), TS, 0, 0)) is None


@pytest.mark.parametrize(
    ("kind", "request_"),
    [
        (Kind.KV_SCAN, kv.ScanRequest(EPOCH, b"a/", b"", 9, TS)),
        (Kind.KV_SCAN, kv.ScanRequest(EPOCH, b"", b"a/x", 9, TS)),
        (Kind.KV_SCAN, kv.ScanRequest(EPOCH, b"a/", b"a0\0", 9, TS)),
        (Kind.KV_SCAN, kv.ScanRequest(EPOCH, b"a/", b"shared/x", 9, TS)),
        (Kind.KV_DELETE_RANGE, kv.DeleteRangeRequest(EPOCH, b"a/", b"", TS, 9)),
        (Kind.KV_BATCH_GET, kv.BatchGetRequest(EPOCH, (), TS)),
        (Kind.KV_REFRESH, kv.RefreshRequest(EPOCH, (), TS, TS)),
        (Kind.KV_PREWRITE, kv.PrewriteRequest(EPOCH, (), OWN, TS, 1)),
        (Kind.KV_RESOLVE_LOCK, kv.ResolveLockRequest(EPOCH, TS, Ts(0), start=OWN)),
        (Kind.TSO, TsoRequest(1, above=TS)),
        (Kind.TSO, TsoRequest(TIMESTAMPS_MAX + 1)),
        (Kind.RAISE_FORMAT, RaiseFormatRequest(NEWEST_FORMAT + 1)),
    ],
)
def test_a_request_that_reaches_beyond_the_keys_of_the_user_is_refused(kind: Kind, request_: Struct) -> None:
    assert is_denial(Router().refusal("app", kind, request_))


def test_monitoring_cannot_switch_a_scheduler() -> None:
    assert is_denial(Router().refusal("monitor", Kind.SCHEDULERS, SchedulersRequest("repair", on=False)))


def test_a_kind_without_a_rule_needs_an_administrator(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(RULES, Kind.KV_GET)
    router = Router()
    assert is_denial(router.refusal("writer", Kind.KV_GET, GET))
    assert router.refusal("admin", Kind.KV_GET, GET) is None


def test_kinds_that_are_no_requests_of_clients_are_refused_as_unknown() -> None:
    router = Router()
    for kind in set(range(256)) - {*CLIENT_KINDS, Kind.HELLO, Kind.PING}:
        assert router.refusal("app", kind, b"") == errors.UnknownKind(kind)


# ---- messages -------------------------------------------------------------------------------------------------------


def test_each_frame_of_a_message_is_checked_by_itself() -> None:
    frames = [_get(1, FOREIGN), _get(2, OWN), encode(Kind.KV_GET, 3, REGION, b"\xc1"), _get(4, OWN), _get(5, FOREIGN)]
    forwarded, replies = Router().send("app", b"".join(frames) + b"rest")
    assert [frame.request_id for _address, frame in forwarded] == [2, 4]
    assert [frame.request_id for frame in replies] == [1, 3, 5, 0]


def test_frames_beyond_the_limit_of_a_message_do_not_pass_unchecked() -> None:
    frames_max = NodeConfig().router.message_frames_max
    forwarded, replies = Router().send("app", _get(1, FOREIGN) * (frames_max + 2))
    assert not forwarded
    assert isinstance(errors.decode_error(replies[-1].body), errors.LimitExceeded)


def test_a_wait_for_changes_is_shortened_so_that_it_does_not_outlast_a_right() -> None:
    request = encode(Kind.KV_AWAIT_CHANGE, 1, REGION, bodies_of(Kind.KV_AWAIT_CHANGE, OWN)[0], deadline_ms=10**9)
    ((_address, frame),), _ = Router().send("app", request)
    assert frame.deadline_ms == WAIT_MS_MAX


# ---- who is served --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("change", [RemoveUser("app"), RevokeRights(Role("app", write=(b"a/",))), SwitchAccess(False)])
def test_a_withdrawal_applies_to_the_next_request_of_a_connection(change: AccessChange) -> None:
    router = Router()
    assert router.refusal("app", Kind.KV_GET, GET) is None
    router.change(change)
    assert is_denial(router.refusal("app", Kind.KV_GET, GET))


@pytest.mark.parametrize("listed", [[], [Allowed(decode_key(KEYS["listed"]), until_s=99)]], ids=["removed", "expired"])
def test_without_rights_a_listed_key_may_do_everything_until_it_is_withdrawn(listed: list[Allowed]) -> None:
    router = Router()
    router.change(SwitchAccess(False))
    assert router.refusal("listed", Kind.DECOMMISSION, b"") is None
    router.gate.set_files(listed, [])
    router.guard.forget_keys(100)
    assert is_denial(router.refusal("listed", Kind.KV_GET, GET))


@pytest.mark.parametrize("freshness", [None, Freshness.UNCONFIRMED, Freshness.OUTDATED])
def test_a_router_serves_only_nodes_until_it_knows_the_current_rights(freshness: Freshness | None) -> None:
    router = Router(freshness=freshness)
    assert router.refusal("listed", Kind.DECOMMISSION, b"") == RIGHTS_UNKNOWN
    assert router.refusal("admin", Kind.KV_GET, GET) == RIGHTS_UNKNOWN
    assert router.send("own", encode(Kind.STATUS, 1, 0))[0]
    assert bool(router.send("admin", encode(Kind.STATUS, 1, 0))[0]) == (freshness is Freshness.UNCONFIRMED)
    assert router.refusal("app", Kind.STATUS, b"") == RIGHTS_UNKNOWN
    assert not router.gate.is_complete


def test_the_older_records_of_a_restarted_manifest_do_not_replace_the_rights() -> None:
    router = Router()
    router.push(ClusterRecords(), Freshness.UNCONFIRMED)
    assert router.refusal("app", Kind.KV_GET, GET) is None
    assert is_denial(router.refusal("listed", Kind.KV_GET, GET))


def test_a_node_that_is_no_member_may_join_but_not_read() -> None:
    router = Router()
    assert router.refusal("joining", Kind.ROUTES, b"") is None
    assert router.refusal("joining", Kind.JOIN, b"") is None
    assert is_denial(router.refusal("joining", Kind.KV_GET, GET))
    assert is_denial(router.refusal("joining", Kind.DECOMMISSION, b""))


def test_a_node_without_curve_refuses_keys_and_changes_while_rights_are_enabled() -> None:
    router = Router(has_curve=False)
    assert router.refusal("", Kind.STATUS, b"") is None
    assert is_denial(router.refusal("", Kind.KV_GET, GET))
    assert is_denial(router.refusal("", Kind.CHANGE_ACCESS, b""))


# ---- replies --------------------------------------------------------------------------------------------------------

LOCK: Final = errors.KeyIsLocked(OWN, FOREIGN, TS, 3000, 0, Ts(0), txn_size=500)


@pytest.mark.parametrize(
    ("kind", "reply_kind", "reply"),
    [
        (Kind.KV_GET, Kind.ERROR, errors.EpochNotMatch(REGION, (Region(REGION, OWN, FOREIGN, EPOCH, ()),))),
        (Kind.KV_GET, Kind.ERROR, LOCK),
        (Kind.KV_PREWRITE, Kind.OK, kv.PrewriteReply((LOCK,))),
        (Kind.KV_PREWRITE_UPDATES, Kind.OK, kv.PrewriteUpdatesReply((LOCK,))),
        (Kind.KV_RESERVE, Kind.OK, ReserveReply(False, (), LOCK)),
    ],
)
def test_a_reply_of_a_worker_reveals_no_key_of_others(kind: Kind, reply_kind: Kind, reply: Struct) -> None:
    shown = Router().reply_to("app", kind, reply_kind, reply)
    assert b"secret" not in shown
    assert OWN in shown
    msgspec.msgpack.decode(shown, type=type(reply))
    assert FOREIGN in Router().reply_to("writer", kind, reply_kind, reply)


def test_the_leader_is_asked_to_resolve_a_lock_that_the_user_may_not_resolve() -> None:
    router = Router()
    router.reply_to("app", Kind.KV_GET, Kind.ERROR, LOCK)
    assert [frame.kind for _address, frame in router.forwarded()] == [Kind.LOCK_MET]


def test_a_reader_is_told_to_wait_for_a_lock_instead_of_deciding_it() -> None:
    refusal = Router().refusal("reader", Kind.KV_CHECK_TXN_STATUS, bodies_of(Kind.KV_CHECK_TXN_STATUS, OWN)[0])
    assert refusal == errors.TxnNotFound(OWN, TS, withheld=True)


# ---- log ------------------------------------------------------------------------------------------------------------


def test_refusals_are_logged_with_the_user_once_in_a_minute() -> None:
    router = Router()
    for router.now_ms in (0, 1, 2, 60_000):
        router.send("app", _get(1, b"b/\n"))
    line = "refused KV_GET: user app may not read the key hex:622f0a"
    assert [record.message for record in router.guard.journal.take()] == [line, f"{line} (2 more since the last line)"]
    assert router.dispatcher.statistics().denied == 4


def test_administrative_requests_are_logged_with_the_user() -> None:
    router = Router()
    router.refusal("admin", Kind.KV_GET, GET)
    router.refusal("admin", Kind.SCHEDULERS, SchedulersRequest())
    for _retry in range(2):
        router.refusal("admin", Kind.SCHEDULERS, SchedulersRequest("repair"))
    assert [record.message for record in router.guard.journal.take()] == [
        "user admin requests SCHEDULERS in region 7: SchedulersRequest(name='repair', on=False)"
    ]
