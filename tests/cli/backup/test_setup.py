"""A restore names or adds what the cluster lacks of the access rights and settings of the backup's cluster."""

import asyncio
from pathlib import Path

import pytest

import nokv
from nokv.backup.dump import back_up
from nokv.backup.errors import BackupRefusedError
from nokv.backup.files import Directory
from nokv.backup.locations.local import located
from nokv.backup.restore import restore
from nokv.backup.setup import SETUP_NAME, Setup, restore_warnings
from nokv.backup.setup_restore import plan_setup
from nokv.gateway.security.passwords import hash_password
from nokv.proto.access import AccessPolicy, AddRole, AddUser, Role, SwitchAccess, User
from nokv.testing.cluster import LocalCluster
from nokv.testing.users import Users

PRODUCTION = Setup(access_enabled=True, settings={"gc.lifetime_ms": 60_000, "schedule.leader_zone": "b"})


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        (PRODUCTION, []),
        (Setup(access_enabled=True), []),
        (Setup(access_enabled=True, settings={"gc.lifetime_ms": 1}), ['lacks: schedule.leader_zone "b".']),
        (Setup(settings={}), ["nokv-node access enable", "lacks: gc.lifetime_ms 60000, schedule.leader_zone"]),
    ],
)
def test_only_what_the_cluster_is_known_to_lack_is_named(tmp_path: Path, target: Setup, expected: list[str]) -> None:
    PRODUCTION.write(located(tmp_path))
    assert all(part in text for part, text in zip(expected, restore_warnings(located(tmp_path), target), strict=True))


def test_an_older_backup_gives_no_warning_and_a_damaged_file_only_a_warning(tmp_path: Path) -> None:
    assert not list(restore_warnings(located(tmp_path), Setup()))
    (tmp_path / SETUP_NAME).write_bytes(b"{\xff")
    assert "cannot be read" in next(restore_warnings(located(tmp_path), Setup()))


ROLES = Role("admin", admin=True), Role("shop", write=(b"shop/",))
USERS = User("ada", ("key 1",), ("admin",)), User("shop", ("key 2",), ("shop",), "scrypt$hash")
WITH_USERS = Setup(True, PRODUCTION.settings, AccessPolicy(True, USERS, ROLES))


def test_rights_are_enabled_before_the_keys_and_programs_are_admitted_afterwards() -> None:
    plan = plan_setup(WITH_USERS, Setup(), pytest.fail, users=True, settings=False)
    assert plan.before == [AddRole(ROLES[0]), AddUser(USERS[0]), SwitchAccess(True)]
    assert plan.after == [AddRole(ROLES[1]), AddUser(USERS[1])]
    assert plan_setup(WITH_USERS, WITH_USERS, pytest.fail, users=True, settings=True) == ({}, [], [])


def test_users_and_settings_of_the_cluster_stay_and_no_user_gets_other_rights() -> None:
    warnings: list[str] = []
    target = Setup(False, {"gc.lifetime_ms": 1}, AccessPolicy(users=(User("ada"),)))
    plan = plan_setup(WITH_USERS, target, warnings.append, users=True, settings=True)
    assert (plan.users, plan.settings, len(warnings)) == (["shop"], {"schedule.leader_zone": "b"}, 2)
    target = Setup(policy=AccessPolicy(roles=(Role("shop", admin=True),)))
    with pytest.raises(BackupRefusedError, match="user shop would get other rights"):
        plan_setup(WITH_USERS, target, warnings.append, users=True, settings=False)


@pytest.mark.processes
@pytest.mark.soak
def test_a_cluster_gets_its_users_roles_and_limits_back(tmp_path: Path) -> None:
    async def check(cluster: LocalCluster, reader_url: str) -> None:
        async with nokv.AsyncClient(reader_url, timeout=60) as db:
            with pytest.raises(nokv.PermissionDeniedError, match="sees only itself"):
                await back_up(db, tmp_path, with_users=True)
        async with nokv.AsyncClient(cluster.url, timeout=60) as db:
            await db.access.set_password_hash("reader", hash_password(b"secret"))
            await db.put(b"large", bytes(1_500_000))
            await back_up(db, tmp_path, with_users=True)
            policy = await db.access.policy()
            await db.cluster.change_settings({"limits.value_bytes_max": None})
            await db.delete(b"large")
            await db.access.disable()
            for name in ("reader", "admin"):
                await db.access.remove_user(name)
                await db.access.remove_role(name)
        async with nokv.AsyncClient(cluster.url, timeout=60) as db:
            await restore(db, Directory(tmp_path), with_users=True, with_settings=True, warn=pytest.fail)
            found = await db.access.policy()
            assert (found.enabled, found.users, found.roles) == (True, policy.users, policy.roles)
        async with nokv.AsyncClient(reader_url, timeout=60) as db:
            assert await db.get(b"large") == bytes(1_500_000)

    with LocalCluster(nodes=1, workers=1, regions=1, curve=True) as cluster, Users(cluster) as users:
        users.admin.cluster.change_settings({"limits.value_bytes_max": 2 << 20})
        asyncio.run(check(cluster, users.add("reader", read=[b""])))
