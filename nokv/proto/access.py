"""Users, roles and the requests that manage them. nokv.access has the rules.

`User`, `Role` and `LastChange` are stored in the cluster records, so a new field needs a new data format
(nokv.proto.formats).
"""

from enum import IntEnum
from typing import Final, TypeGuard

from msgspec import Struct

from nokv.proto.errors import ErrorDetail, InvalidArgument, ServerIsBusy
from nokv.proto.fixed_texts import PERMISSION, QUOTA, THROTTLED, UNKNOWN_RIGHTS
from nokv.proto.frame import Kind

RIGHTS_UNKNOWN: Final = ServerIsBusy(UNKNOWN_RIGHTS, 100)
"""The refusal while the `Freshness` of a node is not CURRENT."""
BUSY_SHARE: Final = 0.125
"""When a router's requests reach this share of a role's `max_rate`, the other routers are told at once.

All routers share the limit. If they waited for the periodic reports, each would allow the whole rate for some seconds.
"""
LIMIT_MAX: Final = (1 << 63) - 1


def denial(reason: str) -> InvalidArgument:
    """The refusal of a request for lack of permissions."""
    return InvalidArgument(PERMISSION, reason)


def is_denial(detail: ErrorDetail | None) -> TypeGuard[InvalidArgument]:
    """Whether a request was refused for lack of permissions."""
    return isinstance(detail, InvalidArgument) and detail.field == PERMISSION


def over_quota(reason: str) -> InvalidArgument:
    """The refusal of a write that exceeds the storage quota of a role."""
    return InvalidArgument(QUOTA, reason)


def throttling(reason: str, wait_ms: int) -> ServerIsBusy:
    """The refusal of a request that its user may repeat after `wait_ms`."""
    return ServerIsBusy(THROTTLED + reason, wait_ms)


def is_throttling(detail: ErrorDetail | None) -> TypeGuard[ServerIsBusy]:
    """Whether a request must wait because of a limit for its user."""
    return isinstance(detail, ServerIsBusy) and detail.reason.startswith(THROTTLED)


class Role(Struct, array_like=True, frozen=True):
    """A named set of permissions.

    `read` and `write` are prefixes of keys; b"" stands for all keys. A role may read all that it may write.
    `monitor` lets a user see the state of the cluster. `admin` allows everything. `gateway` lets a user read all users
    and roles with the hashes of the passwords, as the Redis gateway does.

    `max_rate` limits the requests per second of all users of the role together. `max_bytes` limits the bytes that are
    stored under the prefixes in `write`. In both fields, 0 means no limit.
    """

    name: str
    read: tuple[bytes, ...] = ()
    write: tuple[bytes, ...] = ()
    monitor: bool = False
    admin: bool = False
    gateway: bool = False
    max_rate: int = 0
    max_bytes: int = 0

    @property
    def has_limits(self) -> bool:
        """Whether the rate or the bytes are limited."""
        return bool(self.max_rate or self.max_bytes)


class RoleUsage(Struct, array_like=True, frozen=True):
    """The storage and the request rate that a role uses in the whole cluster. Each is measured only if it is limited.

    `rates` has (store, index of a router, requests per second) for the routers that serve the role.
    """

    stored_bytes: int = 0
    rates: tuple[tuple[int, int, float], ...] = ()
    max_rate: int = 0
    max_bytes: int = 0

    @property
    def rate(self) -> float:
        """The requests per second that count towards the limit."""
        return sum(rate for _store, _router, rate in self.rates)


class User(Struct, array_like=True, frozen=True):
    """A person or program, which has the permissions of all its roles.

    `keys` are the public CURVE keys (Z85) with which the user connects. The Redis gateway checks passwords against
    `password_hash`, which is empty if the user has no password.
    """

    name: str
    keys: tuple[str, ...] = ()
    roles: tuple[str, ...] = ()
    password_hash: str = ""


class AccessPolicy(Struct, array_like=True, frozen=True):
    """All users and roles, ordered by name.

    Permissions are enforced only while `enabled` is set. `revision` is the revision of the cluster records from which
    the policy was read.
    """

    enabled: bool = False
    users: tuple[User, ...] = ()
    roles: tuple[Role, ...] = ()
    revision: int = 0

    def user(self, name: str) -> User | None:
        """The user with this name, or None."""
        return next((user for user in self.users if user.name == name), None)

    def role(self, name: str) -> Role | None:
        """The role with this name, or None."""
        return next((role for role in self.roles if role.name == name), None)

    def owner_of(self, key: str) -> User | None:
        """The user with this public key, or None."""
        return next((user for user in self.users if key in user.keys), None)


class LastChange(Struct, array_like=True, frozen=True):
    """The last change of the policy.

    `revision` is the revision of the cluster records that made the change. `text` says who did what, and is written to
    the logs.
    """

    revision: int = 0
    text: str = ""


class Freshness(IntEnum):
    """Whether a node has the current policy. A node serves users only while its policy is current."""

    CURRENT = 0
    UNCONFIRMED = 1
    """The manifest process has just started, and has not compared its records with those of group 0's leader."""
    OUTDATED = 2
    """Another store has applied a change that this store has lacked for some seconds."""


def is_diagnosis(kind: int, freshness: Freshness) -> bool:
    """Whether a request asks for the status of a node that waits for group 0's leader."""
    return kind == Kind.STATUS and freshness is Freshness.UNCONFIRMED


class AccessRequest(Struct, array_like=True, frozen=True):
    """Ask group 0's leader for the policy. With `any_store`, every node replies with the policy that it applies."""

    any_store: bool = False


class AccessReply(Struct, array_like=True, frozen=True):
    """The policy, and the name of the user who owns the sender's key ("" if nobody owns it).

    If the sender lacks the right `gateway`, the policy contains only that user and the user's roles.
    """

    policy: AccessPolicy
    user: str = ""
    usage: dict[str, RoleUsage] = {}
    """The usage of each role in `policy` that has limits, by the name of the role."""


# ---- changes --------------------------------------------------------------------------------------------------------


class AddRole(Struct, array_like=True, frozen=True, tag=1):
    """Create a role."""

    role: Role


class GrantRights(Struct, array_like=True, frozen=True, tag=2):
    """Add the permissions of `role` to the existing role of the same name."""

    role: Role


class RevokeRights(Struct, array_like=True, frozen=True, tag=3):
    """Take the permissions of `role` from the existing role of the same name."""

    role: Role


class RemoveRole(Struct, array_like=True, frozen=True, tag=4):
    """Delete a role that no user has."""

    name: str


class AddUser(Struct, array_like=True, frozen=True, tag=5):
    """Create a user."""

    user: User


class ChangeUser(Struct, array_like=True, frozen=True, tag=6):
    """Change a user. If `password_hash` is None, the password stays as it is."""

    name: str
    add_keys: tuple[str, ...] = ()
    remove_keys: tuple[str, ...] = ()
    add_roles: tuple[str, ...] = ()
    remove_roles: tuple[str, ...] = ()
    password_hash: str | None = None


class RemoveUser(Struct, array_like=True, frozen=True, tag=7):
    """Delete a user."""

    name: str


class SwitchAccess(Struct, array_like=True, frozen=True, tag=8):
    """Switch access control on or off."""

    enabled: bool


class LimitRole(Struct, array_like=True, frozen=True, tag=9):
    """Change the limits of a role. None keeps a limit as it is, and 0 removes the limit."""

    name: str
    max_rate: int | None = None
    max_bytes: int | None = None


AccessChange = (
    AddRole | LimitRole | GrantRights | RevokeRights | RemoveRole | AddUser | ChangeUser | RemoveUser | SwitchAccess
)


class ChangeAccessRequest(Struct, array_like=True, frozen=True):
    """Ask group 0's leader to change the policy. The reply is cluster_records.RecordsChanged."""

    change: AccessChange
