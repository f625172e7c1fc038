"""Changes of users and roles keep the policy consistent, and never leave it without an administrator."""

from typing import Final

import pytest

from nokv.access.policy import PolicyError, change_text, policy_of, record_changes
from nokv.proto.access import (
    AccessChange,
    AddRole,
    AddUser,
    ChangeUser,
    GrantRights,
    RemoveRole,
    RemoveUser,
    RevokeRights,
    Role,
    SwitchAccess,
    User,
)
from nokv.proto.replication.cluster_records import ClusterRecords
from nokv.runtime.key_files import new_pair

KEY, OTHER_KEY = (new_pair().public.decode() for _ in range(2))
SETUP: Final[tuple[AccessChange, ...]] = (
    AddRole(Role("ops", admin=True)),
    AddRole(Role("shop", read=(b"prices/",), write=(b"shop/", b"_table/orders/"))),
    AddUser(User("ada", (KEY,), ("ops",))),
    SwitchAccess(True),
)


def records_after(*changes: AccessChange) -> ClusterRecords:
    records = ClusterRecords()
    for change in changes:
        records = records.changed(record_changes(records, change))
    return records


def test_rights_keys_and_roles_are_added_and_removed() -> None:
    policy = policy_of(
        records_after(
            *SETUP,
            GrantRights(Role("shop", read=(b"a/",), monitor=True)),
            RevokeRights(Role("shop", write=(b"shop/",))),
            ChangeUser("ada", add_keys=(OTHER_KEY,), remove_keys=(KEY,), add_roles=("shop",), password_hash="scrypt$h"),
        )
    )
    assert policy.role("shop") == Role("shop", (b"a/", b"prices/"), (b"_table/orders/",), monitor=True)
    assert policy.users == (User("ada", (OTHER_KEY,), ("ops", "shop"), "scrypt$h"),)


def test_the_right_gateway_is_granted_and_revoked() -> None:
    right = Role("shop", gateway=True)
    granted = policy_of(records_after(*SETUP, GrantRights(right))).role("shop")
    assert granted is not None and granted.gateway and not granted.admin
    revoked = records_after(*SETUP, GrantRights(right), RevokeRights(right))
    assert revoked.values == records_after(*SETUP).values


@pytest.mark.parametrize("change", SETUP)
def test_a_repeated_addition_changes_nothing(change: AccessChange) -> None:
    assert record_changes(records_after(*SETUP), change) == {}


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (AddRole(Role("shop")), "already exists"),
        (AddRole(Role("a\nb")), "not a valid name"),
        (AddRole(Role("long", read=(b"x" * 401,))), "401 bytes"),
        (GrantRights(Role("shopp", monitor=True)), "no role shopp"),
        (RevokeRights(Role("shop", read=(b"shop/",))), 'does not have read "shop/"; it has read "prices/"'),
        (RemoveRole("ops"), "user ada has role ops"),
        (AddUser(User("")), "not a valid name"),
        (AddUser(User("ada")), "already exists"),
        (AddUser(User("bob", (KEY,))), "belongs to user ada"),
        (AddUser(User("bob", ("short",))), "5 characters"),
        (AddUser(User("bob", ("#" * 40,))), "not Z85"),
        (AddUser(User("bob", (), ("shopp",))), "no role shopp"),
        (ChangeUser("ada", remove_keys=(OTHER_KEY,)), "does not have this key"),
        (ChangeUser("ada", remove_roles=("shop",)), "does not have role shop"),
        (RemoveUser("bob"), "no user bob"),
    ],
)
def test_an_invalid_change_is_refused_with_its_cause(change: AccessChange, reason: str) -> None:
    with pytest.raises(PolicyError, match=reason):
        record_changes(records_after(*SETUP), change)


@pytest.mark.parametrize(
    "change",
    [
        RemoveUser("ada"),
        ChangeUser("ada", remove_keys=(KEY,)),
        ChangeUser("ada", remove_roles=("ops",)),
        RevokeRights(Role("ops", admin=True)),
    ],
)
def test_the_last_administrator_stays_while_rights_are_enabled(change: AccessChange) -> None:
    with pytest.raises(PolicyError, match="no user with a key would have the permission admin"):
        records_after(*SETUP, change)
    with pytest.raises(PolicyError, match="no user with a key would have the permission admin"):
        records_after(*SETUP, SwitchAccess(False), change, SwitchAccess(True))
    records_after(*SETUP, AddRole(Role("root", admin=True)), AddUser(User("bob", (OTHER_KEY,), ("root",))), change)


def test_the_text_of_a_change_has_no_password_hash() -> None:
    assert change_text(ChangeUser("ada", password_hash="secret")) == "changed user ada: set the password"
    assert change_text(AddUser(User("ada", password_hash="secret"))) == "added user ada with a password"
