"""Gives a cluster the settings, users and roles of a backup. It only adds: what the cluster has stays.

Before any key is restored, the settings and the administrators are added and access rights are enabled. So the
cluster's size limits already allow the restored data, and the keys are never open to all clients. Other roles and users
come last, so that no program works with half of the keys, and no limit of a role stops the restore. Each step can be
repeated.
"""

import asyncio
import json
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from msgspec import structs

import nokv
from nokv.access.rights import rights_of
from nokv.backup.errors import BackupRefusedError
from nokv.backup.selection import Warn
from nokv.backup.setup import Setup
from nokv.client.limits import Limits
from nokv.proto.access import AccessChange, AccessPolicy, AddRole, AddUser, SwitchAccess, User

LIMITS_ATTEMPTS: Final = 50
LIMITS_PAUSE_S: Final = 0.2
"""After the settings have changed, the restore waits only a limited time for the client to receive the new limits. The
new limits may never arrive, because a node's own setting can override the setting of the cluster."""


class SetupPlan(NamedTuple):
    """The settings to store, and the changes of the policy before and after the keys are written."""

    settings: dict[str, Any]
    before: list[AccessChange]
    after: list[AccessChange]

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
        """Whether this plan enables access rights."""
        return SwitchAccess(True) in self.before

    def applied_to(self, target: Setup) -> Setup:
        """The setup of the cluster after this plan: whether access rights are enabled, and the settings."""
        settings = None if target.settings is None else target.settings | self.settings
        return Setup(target.access_enabled or self.enables_access, settings)

    def limits(self, present: Limits) -> Limits:
        """The limits of the cluster afterwards."""
        values = structs.asdict(present)
        return Limits(**{name: self.settings.get(f"limits.{name}", value) for name, value in values.items()})


def plan_setup(source: Setup, target: Setup, warn: Warn, *, users: bool, settings: bool) -> SetupPlan:
    """Compare the backup with the cluster. Raises BackupRefusedError if the backup lacks what is wanted, or a role
    differs."""
    plan = SetupPlan(_new_settings(source, target.settings or {}, warn) if settings else {}, [], [])
    if not users:
        return plan
    wanted = source.policy
    present = target.policy or AccessPolicy()
    if wanted is None:
        raise BackupRefusedError("the backup has no users, because it was made without --with-users: omit the option")
    new_users = list(_new_users(wanted, present, warn))
    admins = [user for user in new_users if rights_of(wanted, user).admin]
    for role in wanted.roles:
        if present.role(role.name) is None:
            (plan.before if any(role.name in user.roles for user in admins) else plan.after).append(AddRole(role))
        elif present.role(role.name) != role:
            fault = f"the role {role.name} of this cluster differs from that in the backup"
            if holder := next((user for user in new_users if role.name in user.roles), None):
                raise BackupRefusedError(f"{fault}, so user {holder.name} would get other rights: change or remove it")
            warn(f"{fault}, and stays as it is")
    for user in new_users:
        (plan.before if user in admins else plan.after).append(AddUser(user))
    if wanted.enabled and not present.enabled:
        plan.before.append(SwitchAccess(True))
    return plan


def _new_settings(source: Setup, present: dict[str, Any], warn: Warn) -> dict[str, Any]:
    if source.settings is None:
        raise BackupRefusedError(
            "the backup has no settings, because it is older or its user lacked the right monitor: omit --with-settings"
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


async def change_settings(db: nokv.AsyncClient, plan: SetupPlan) -> None:
    """Store the settings, and wait until the client has the new limits. Raises NokvError."""
    if plan.settings:
        await db.cluster.change_settings(plan.settings)
    for _ in range(LIMITS_ATTEMPTS):
        if db.limits == plan.limits(db.limits):
            return
        await asyncio.sleep(LIMITS_PAUSE_S)
        await db.connect()


async def change_policy(db: nokv.AsyncClient, changes: Sequence[AccessChange]) -> None:
    """Apply changes of the access policy. Users and roles are sent as whole records, so that all their fields are
    restored. Raises BackupRefusedError and NokvError."""
    for change in changes:
        try:
            await db.access.change("restore", change)
        except nokv.UsageError as error:
            step = "enabling the access rights" if isinstance(change, SwitchAccess) else "adding a user or role"
            raise BackupRefusedError(f"{step} has failed: {error}; correct this, or omit --with-users") from error
