"""The manifest process knows whether its rights are current, and limits what one user may hold."""

from types import SimpleNamespace
from typing import Any, Final

from msgspec.structs import replace

from nokv.access.policy import record_changes
from nokv.control.replicated.safe_point import SafePoint
from nokv.events.journal import Journal
from nokv.manifest.group_zero.access import BEHIND_MS, HOLD_AGE_MS_MAX, HOLDS_MAX, AccessDriver, own_hold
from nokv.proto.access import AccessChange, AddRole, AddUser, Freshness, Role, SwitchAccess, User
from nokv.proto.control import HoldSafePointRequest, StatusReply
from nokv.proto.errors import InvalidArgument, LimitExceeded, NotLeader
from nokv.proto.frame import Kind
from nokv.proto.ids import GROUP_ZERO, StoreId, Ts, ts_of
from nokv.proto.replication.cluster_records import ClusterRecords
from nokv.proto.replication.link import caller_tag, client_prefix
from nokv.proto.stats import Hold, Problem
from nokv.runtime.key_files import new_pair
from tests.server.status.node_maker import node_status

LEADER: Final = StoreId(2)
HOUR_MS: Final = 3_600_000
NOW: Final = ts_of(10 * HOLD_AGE_MS_MAX)
ADMIN, APP = (new_pair().public.decode() for _ in range(2))
SETUP: Final[tuple[AccessChange, ...]] = (
    AddRole(Role("admin", admin=True)),
    AddUser(User("admin", (ADMIN,), ("admin",))),
    AddUser(User("app", (APP,))),
)


def address_of(key: str) -> bytes:
    return client_prefix(0) + caller_tag(key, is_node=False) + b"id"


class Follower:
    """The driver of a store that follows LEADER. `heard`: the revision in the leader's last heartbeat."""

    def __init__(self, *changes: AccessChange, has_curve: bool = True, allowed: tuple[str, ...] = ()) -> None:
        records = ClusterRecords()
        for change in changes:
            records = records.changed(record_changes(records, change))
        self.heard: int | None = None
        self.state: Any = SimpleNamespace(records=records, stores=tuple, safe_point=SafePoint(), tso_ahead=NOW)
        self.replica: Any = SimpleNamespace(
            leads=False, serves_reads=False, term=2, applied_term=2, not_leader=lambda: NotLeader(GROUP_ZERO, LEADER)
        )
        heartbeats: Any = SimpleNamespace(store=self._seen)
        self.driver = AccessDriver(
            self.state,
            self.replica,
            heartbeats,
            Journal(),
            role_usage=dict,
            has_curve=has_curve,
            is_allowed_client=allowed.__contains__,
        )

    def _seen(self, _store_id: StoreId) -> object:
        return None if self.heard is None else SimpleNamespace(heartbeat=SimpleNamespace(access_revision=self.heard))

    def freshness_at(self, now_ms: int) -> Freshness:
        self.driver.tick(now_ms)
        return self.driver.freshness

    def apply(self, change: AccessChange) -> None:
        self.state.records = self.state.records.changed(self.driver.changes(address_of(ADMIN), change))
        self.driver.follow()


def test_a_starting_node_serves_users_when_it_has_the_revision_of_the_leader() -> None:
    node = Follower()
    assert node.freshness_at(1) is Freshness.UNCONFIRMED
    node.heard = 1
    assert node.freshness_at(2) is Freshness.UNCONFIRMED
    assert node.driver.must_wait(address_of(APP), Kind.ROUTES)
    node.apply(SETUP[0])
    assert node.freshness_at(3) is Freshness.CURRENT


def test_a_starting_node_without_a_leader_serves_no_user_and_closes_its_page() -> None:
    node = Follower()
    assert node.freshness_at(HOUR_MS) is Freshness.UNCONFIRMED
    assert node.driver.may_be_enabled
    assert not Follower(has_curve=False).driver.may_be_enabled


def test_a_starting_node_does_not_rely_on_a_leader_that_has_committed_nothing_yet() -> None:
    node = Follower()
    node.heard, node.replica.applied_term = 0, 1
    assert node.freshness_at(1) is Freshness.UNCONFIRMED
    node.replica.applied_term = 2
    assert node.freshness_at(2) is Freshness.CURRENT
    assert not node.driver.may_be_enabled


def test_a_starting_node_sends_its_status_without_keys() -> None:
    driver = Follower().driver
    assert not driver.must_wait(address_of(ADMIN), Kind.STATUS)
    status = StatusReply(replace(node_status(1), problems=(Problem("kind", 'the key "secret" is hot', ""),)))
    assert "secret" not in repr(driver.shown(address_of(ADMIN), status))


def test_a_node_that_stays_behind_stops_serving_users_until_it_has_caught_up() -> None:
    node = Follower()
    node.heard = 0
    assert node.freshness_at(1) is Freshness.CURRENT
    node.heard = 1
    assert [node.freshness_at(at) for at in (10, 10 + BEHIND_MS)] == [Freshness.CURRENT, Freshness.OUTDATED]
    node.apply(SETUP[0])
    assert node.freshness_at(20 + BEHIND_MS) is Freshness.CURRENT


def test_only_a_sender_that_keeps_its_rights_may_enable_them() -> None:
    enable = SwitchAccess(True)
    assert isinstance(Follower(*SETUP).driver.changes(address_of(ADMIN), enable), dict)
    refusal = Follower(*SETUP).driver.changes(address_of(APP), enable)
    assert isinstance(refusal, InvalidArgument) and "would lose access" in refusal.reason
    refusal = Follower(*SETUP, has_curve=False).driver.changes(address_of(""), enable)
    assert isinstance(refusal, InvalidArgument) and "no CURVE keys" in refusal.reason


def test_rights_are_disabled_only_if_somebody_could_enable_them_again() -> None:
    enabled, disable = (*SETUP, SwitchAccess(True)), SwitchAccess(False)
    refusal = Follower(*enabled, allowed=(APP,)).driver.changes(address_of(ADMIN), disable)
    assert isinstance(refusal, InvalidArgument) and "no key of an administrator is in clients.allow" in refusal.reason
    assert isinstance(Follower(*enabled, allowed=(ADMIN,)).driver.changes(address_of(ADMIN), disable), dict)
    of_node = client_prefix(0) + caller_tag(new_pair().public.decode(), is_node=True) + b"id"
    assert isinstance(Follower(*enabled).driver.changes(of_node, disable), dict)
    assert Follower(*SETUP).driver.changes(address_of(ADMIN), disable) == {}


def test_a_client_of_an_older_router_counts_as_one_without_a_key() -> None:
    changes = Follower().driver.changes(client_prefix(0) + b"\0\xff\xfe\xfd\xfc", SETUP[0])
    assert isinstance(changes, dict)


def test_a_user_holds_neither_very_old_timestamps_nor_all_holds() -> None:
    node = Follower(*SETUP, SwitchAccess(True))

    def hold(key: str, name: str, ts: int) -> Any:
        return own_hold(node.state, node.driver.caller(address_of(key)), HoldSafePointRequest(name, Ts(ts), 1000))

    too_old = NOW - ts_of(HOLD_AGE_MS_MAX + 1)
    assert isinstance(hold(APP, "old", too_old), LimitExceeded)
    assert hold(ADMIN, "old", too_old).name == "old"
    holders = tuple(Hold(hold(APP, str(number), NOW).name, NOW, 1) for number in range(HOLDS_MAX))
    node.state.safe_point = SafePoint(holders=holders)
    assert isinstance(hold(APP, "one more", NOW), LimitExceeded)
    assert hold(APP, "0", NOW).name == holders[0].name
