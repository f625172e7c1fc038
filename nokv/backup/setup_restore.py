"""Gives a cluster the settings, users and roles of a backup. It only adds: what the cluster has stays. Keys that
access control has protected are written only into a cluster that protects them too, unless the operator waives this.

Before any key is restored, the settings and the administrators are added and access control is enabled. So the
cluster's size limits already allow the restored data, and the keys are never open to all clients. Other roles and users
come last, so that no program works with half of the keys, and no limit of a role stops the restore. Each step can be
repeated. The role UNFINISHED exists from the first of these changes to the last. It tells a repeated restore that the
cluster's users come from an interrupted one, so that it still adds the others.
"""

import asyncio
import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from msgspec import structs

import nokv
from nokv.access.rights import own_rights, rights_of
from nokv.backup.errors import BackupRefusedError
from nokv.backup.locations.threads import in_thread
from nokv.backup.selection import Warn
from nokv.backup.setup import Setup, read_setup, setup_of
from nokv.backup.source import Source
from nokv.client.limits import Limits
from nokv.proto.access import AccessChange, AccessPolicy, AddRole, AddUser, RemoveRole, Role, SwitchAccess, User
from nokv.runtime.key_files import read_key_file

LIMITS_ATTEMPTS: Final = 50
LIMITS_PAUSE_S: Final = 0.2
"""After the settings have changed, the restore waits only a limited time for the client to receive the new limits. The
new limits may never arrive, because a node's own setting can override the setting of the cluster."""
UNFINISHED: Final = Role("nokv.unfinished-restore")

_WAIVER: Final = "To let every client read and change the restored keys instead, give --without-access"


class SetupOptions(NamedTuple):
    """The operator's choices. None leaves a choice to `plan_setup_of`."""

    users: bool | None = None
    settings: bool | None = None
    without_access: bool = False
    """Do not enable access control, and accept a cluster that lacks it."""


DEFAULT_SETUP: Final = SetupOptions()


class SetupPlan(NamedTuple):
    """The settings to store, and the changes of the policy before and after the keys are written."""

    settings: dict[str, Any]
    before: list[AccessChange]
    after: list[AccessChange]
    is_marked: bool = False
    """Whether the cluster has the role UNFINISHED during the restore."""

    @property
    def users(self) -> list[str]:
        """The names of the new users."""
        return sorted(change.user.name for change in self.before + self.after if isinstance(change, AddUser))

    @property
    def roles(self) -> list[str]:
        """The names of the new roles."""
        return sorted(change.role.name for change in self.before + self.after if isinstance(change, AddRole))

    @property
    def enables_access(self) -> bool:
        """Whether this plan enables access control."""
        return SwitchAccess(True) in self.before

    def limits(self, present: Limits) -> Limits:
        """The limits of the cluster afterwards."""
        values = structs.asdict(present)
        return Limits(**{name: self.settings.get(f"limits.{name}", value) for name, value in values.items()})


async def plan_setup_of(
    db: nokv.AsyncClient, source: Source, options: SetupOptions, warn: Warn, *, is_full: bool, is_in_place: bool
) -> SetupPlan:
    """Plan which users, roles and settings to add. By default, only an administrator's full restore into another
    cluster without users adds them.

    Raises:
        BackupRefusedError: the restored keys would lose their protection, or see `plan_setup`.
        nokv.NokvError, OSError.
    """
    is_admin = own_rights(await db.access.read()).admin
    if (options.users or options.settings) and not is_admin:
        raise nokv.PermissionDeniedError("--with-users and --with-settings need the permission admin")
    present = await setup_of(db)
    wanted, fault = await in_thread(read_setup, source.setup_directory, source.chain[-1][1].nokv)
    if fault and (options.users or options.settings):
        raise BackupRefusedError(f"{fault}: omit --with-users and --with-settings")

    policy = present.policy or AccessPolicy()
    is_new = not (policy.users or is_in_place)
    rebuilds = is_admin and is_full and (is_new or UNFINISHED in policy.roles)
    users, settings = options.users, options.settings
    if users is None:
        users = rebuilds and wanted.policy is not None and not options.without_access
    if settings is None:
        settings = rebuilds and wanted.settings is not None
    plan = plan_setup(wanted, present, warn, users=users, settings=settings)

    if plan.enables_access and options.without_access:
        plan.before.remove(SwitchAccess(True))
    if plan.enables_access:
        await _check_own_key(db, plan, policy)
    elif wanted.access_enabled and not (present.access_enabled or options.without_access):
        raise _unprotected(wanted, fault)
    if fault and rebuilds:
        warn(f"{fault}, so the cluster gets no users and settings")
    return plan


def _unprotected(wanted: Setup, fault: str) -> BackupRefusedError:
    remedy = "first add the users and run `nokv-node access enable`"
    if wanted.policy is not None:
        remedy = f"give --with-users, or {remedy}"
    cause = f"{fault}, and access control may have" if fault else "access control has"
    return BackupRefusedError(
        f"{cause} protected the keys of this backup, but it is not enabled in this cluster: {remedy}. {_WAIVER}"
    )


async def _check_own_key(db: nokv.AsyncClient, plan: SetupPlan, present: AccessPolicy) -> None:
    """Refuse a plan whose step SwitchAccess the cluster would refuse, because it would lock out this client."""
    node_keys = {node.server_key for node in await db.cluster.nodes()}
    if not (db.config.key_file and any(node_keys)):
        raise BackupRefusedError(
            "access control has protected the keys of this backup, but this cluster has no CURVE keys, so it cannot "
            f"recognise users: start its nodes with --curve-dir. {_WAIVER}"
        )
    key = read_key_file(Path(db.config.key_file)).public.decode()
    after = AccessPolicy(
        users=(*present.users, *(change.user for change in plan.before if isinstance(change, AddUser))),
        roles=(*present.roles, *(change.role for change in plan.before if isinstance(change, AddRole))),
    )
    admins = [user for user in after.users if rights_of(after, user).admin]
    if key not in node_keys and not any(key in user.keys for user in admins):
        names = ", ".join(user.name for user in admins)
        raise BackupRefusedError(
            f"the restore enables access control, which would lock out its own key {key}: use the key of a node, or "
            f"of an administrator in the backup ({names:.200})"
        )


def plan_setup(source: Setup, target: Setup, warn: Warn, *, users: bool, settings: bool) -> SetupPlan:
    """Compare the backup with the cluster. Raises BackupRefusedError if the backup lacks what is wanted, or a role
    differs."""
    plan = SetupPlan(_new_settings(source, target.settings or {}, warn) if settings else {}, [], [])
    if not users:
        return plan
    wanted = source.policy
    present = target.policy or AccessPolicy()
    if wanted is None:
        raise BackupRefusedError(
            "the backup has no users, because its user lacked the permission gateway or left them out: "
            "omit --with-users"
        )
    new_users = list(_new_users(wanted, present, warn))
    admins = [user for user in new_users if rights_of(wanted, user).admin]
    for role in wanted.roles:
        if role == UNFINISHED:
            continue
        if present.role(role.name) is None:
            (plan.before if any(role.name in user.roles for user in admins) else plan.after).append(AddRole(role))
        elif present.role(role.name) != role:
            fault = f"the role {role.name} of this cluster differs from that in the backup"
            if holder := next((user for user in new_users if role.name in user.roles), None):
                raise BackupRefusedError(
                    f"{fault}, so user {holder.name} would get other permissions: change or remove it"
                )
            warn(f"{fault}, and stays as it is")
    for user in new_users:
        (plan.before if user in admins else plan.after).append(AddUser(user))
    if wanted.enabled and not present.enabled:
        plan.before.append(SwitchAccess(True))
    return plan._replace(is_marked=bool(plan.before or plan.after) or UNFINISHED in present.roles)


def _new_settings(source: Setup, present: dict[str, Any], warn: Warn) -> dict[str, Any]:
    if source.settings is None:
        raise BackupRefusedError(
            "the backup has no settings, because it is older or its user lacked the permission monitor: "
            "omit --with-settings"
        )
    for path, value in source.settings.items():
        if present.get(path, value) != value:
            warn(f"{path} stays {json.dumps(present[path])}; the backup has {json.dumps(value)}")
    return {path: value for path, value in source.settings.items() if path not in present}


def _new_users(wanted: AccessPolicy, present: AccessPolicy, warn: Warn) -> Iterator[User]:
    for user in wanted.users:
        if present.user(user.name) is None:
            for owner in filter(None, map(present.owner_of, user.keys)):
                warn(f"a key of user {user.name} belongs to user {owner.name} in this cluster, and stays there")
            yield structs.replace(user, keys=tuple(key for key in user.keys if present.owner_of(key) is None))
        elif present.user(user.name) != user:
            warn(f"the user {user.name} of this cluster differs from that in the backup, and stays as it is")


async def begin_setup(db: nokv.AsyncClient, plan: SetupPlan) -> None:
    """Make the changes that precede the keys. Raises BackupRefusedError and NokvError."""
    await _change_settings(db, plan)
    await _change_policy(db, [AddRole(UNFINISHED), *plan.before] if plan.is_marked else [])


async def finish_setup(db: nokv.AsyncClient, plan: SetupPlan) -> None:
    """Make the changes that follow the keys. Raises BackupRefusedError and NokvError."""
    await _change_policy(db, plan.after)
    if plan.is_marked:
        with suppress(nokv.UsageError):  # the role is gone if only the reply to an earlier attempt was lost
            await db.access.change("restore", RemoveRole(UNFINISHED.name))


async def _change_settings(db: nokv.AsyncClient, plan: SetupPlan) -> None:
    """Store the settings, and wait until the client has the new limits."""
    if plan.settings:
        try:
            await db.cluster.change_settings(plan.settings)
        except nokv.UsageError as error:
            raise BackupRefusedError(f"the cluster refuses the settings: {error}; give --without-settings") from error
    for _ in range(LIMITS_ATTEMPTS):
        if db.limits == plan.limits(db.limits):
            return
        await asyncio.sleep(LIMITS_PAUSE_S)
        await db.connect()


async def _change_policy(db: nokv.AsyncClient, changes: Sequence[AccessChange]) -> None:
    """Apply changes of the access policy. Users and roles are sent as whole records, so that all their fields are
    restored. Raises BackupRefusedError and NokvError."""
    for change in changes:
        try:
            await db.access.change("restore", change)
        except nokv.UsageError as error:
            step = "enabling access control" if isinstance(change, SwitchAccess) else "adding a user or role"
            raise BackupRefusedError(f"{step} has failed: {error}; correct this, and repeat the restore") from error
