"""Reads users and roles from the cluster records, and turns a requested change into changes of records.

Records (values in msgpack)::

    access/enabled       true; missing while users and roles do not apply
    access/role/NAME     proto.access.Role
    access/user/NAME     proto.access.User
    access/last-change   proto.access.LastChange

- A key belongs to at most one user, and every role of a user exists.
- While the policy is enabled, at least one administrator has a key.
- Adding a user, role or right that already exists in the same form succeeds, so a client can repeat a request whose
  answer was lost.
- Removing something that does not exist is an error. Otherwise a misspelt name would look as if a right had been
  revoked.
"""

import re
from collections.abc import Collection, Iterable
from typing import Final, assert_never

import msgspec
from msgspec.structs import replace

from nokv.access.rights import rights_of
from nokv.proto.access import (
    LIMIT_MAX,
    AccessChange,
    AccessPolicy,
    AddRole,
    AddUser,
    ChangeUser,
    GrantRights,
    LastChange,
    LimitRole,
    RemoveRole,
    RemoveUser,
    RevokeRights,
    Role,
    SwitchAccess,
    User,
)
from nokv.proto.frame import encode_body
from nokv.proto.public_keys import decode_key
from nokv.proto.region import KEY_BYTES_MAX, printable
from nokv.proto.replication.cluster_records import ClusterRecords
from nokv.settings.units import size_text

ENABLED_RECORD: Final = "access/enabled"
LAST_CHANGE_RECORD: Final = "access/last-change"
_ROLES: Final = "access/role/"
_USERS: Final = "access/user/"

PASSWORD_HASH_CHARS_MAX: Final = 256

_HASH_SCHEME: Final = "scrypt$"
_FLAGS: Final = ("monitor", "admin", "gateway")
"""The permissions of a role that do not concern keys."""
_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.@-]{0,63}")
_decode_role: Final = msgspec.msgpack.Decoder(Role).decode
_decode_user: Final = msgspec.msgpack.Decoder(User).decode


class PolicyError(ValueError):
    """A change is refused. `field` names the part of the request that is wrong."""

    def __init__(self, field: str, reason: str) -> None:
        super().__init__(reason)
        self.field = field


def is_enabled(records: ClusterRecords) -> bool:
    """Whether users and roles apply."""
    return ENABLED_RECORD in records.values


def last_change_of(records: ClusterRecords) -> LastChange:
    """The last change of the policy. Its revision is 0 if the cluster has never had users or roles."""
    value = records.values.get(LAST_CHANGE_RECORD)
    return LastChange() if value is None else msgspec.msgpack.decode(value, type=LastChange)


def policy_of(records: ClusterRecords) -> AccessPolicy:
    """The users and roles in the records."""
    users = tuple(map(_decode_user, records.under(_USERS).values()))
    roles = tuple(map(_decode_role, records.under(_ROLES).values()))
    return AccessPolicy(is_enabled(records), users, roles, records.revision)


def record_changes(records: ClusterRecords, change: AccessChange) -> dict[str, bytes | None]:
    """The records that a change writes or deletes; none if the policy is already as requested.

    Raises:
        PolicyError: the change is invalid, or would leave an enabled policy without an administrator.
    """
    name, value = _changed_record(policy_of(records), change)
    encoded = None if value is None else encode_body(value)
    after = policy_of(records.changed({name: encoded}))
    if after.enabled and not any(user.keys and rights_of(after, user).admin for user in after.users):
        reason = "no user with a key would have the permission admin: first give a user a key and such a role"
        raise PolicyError("change", reason)
    return {} if records.values.get(name) == encoded else {name: encoded}


def _changed_record(policy: AccessPolicy, change: AccessChange) -> tuple[str, Role | User | bool | None]:
    """The name of the record that a change concerns, and its new value. The value is None if the record is deleted."""
    match change:
        case AddRole(role=wanted):
            role = _granted(Role(_checked_name("role", wanted.name)), wanted)
            role = _limited(role, LimitRole(role.name, wanted.max_rate, wanted.max_bytes))
            if policy.role(role.name) not in (None, role):
                raise PolicyError("role", f"role {role.name} already exists with other permissions or limits")
            return _ROLES + role.name, role
        case GrantRights(role=wanted):
            return _ROLES + wanted.name, _granted(_existing_role(policy, wanted.name), wanted)
        case RevokeRights(role=wanted):
            return _ROLES + wanted.name, _revoked(_existing_role(policy, wanted.name), wanted)
        case LimitRole(name=name):
            return _ROLES + name, _limited(_existing_role(policy, name), change)
        case RemoveRole(name=name):
            _existing_role(policy, name)
            if holder := next((user for user in policy.users if name in user.roles), None):
                raise PolicyError("role", f"user {holder.name} has role {name}: take the role from its users first")
            return _ROLES + name, None
        case AddUser(user=new):
            parts = ChangeUser(new.name, add_keys=new.keys, add_roles=new.roles, password_hash=new.password_hash)
            user = _changed_user(policy, User(_checked_name("user", new.name)), parts)
            if policy.user(user.name) not in (None, user):
                raise PolicyError("user", f"user {user.name} already exists with other keys, roles or password")
            return _USERS + user.name, user
        case ChangeUser(name=name):
            return _USERS + name, _changed_user(policy, _existing_user(policy, name), change)
        case RemoveUser(name=name):
            return _USERS + _existing_user(policy, name).name, None
        case SwitchAccess(enabled=enabled):
            return ENABLED_RECORD, enabled or None
        case _:
            assert_never(change)


# ---- roles ----------------------------------------------------------------------------------------------------------


def _existing_role(policy: AccessPolicy, name: str) -> Role:
    role = policy.role(_checked_name("role", name))
    if role is None:
        raise PolicyError("role", f"there is no role {name}")
    return role


def _granted(role: Role, more: Role) -> Role:
    if (longest := max(map(len, more.read + more.write), default=0)) > KEY_BYTES_MAX:
        raise PolicyError("prefix", f"a prefix has {longest} bytes, and keys have at most {KEY_BYTES_MAX}")
    read = _edited(role.read, more.read, ())
    write = _edited(role.write, more.write, ())
    if more.admin and role.has_limits:
        raise PolicyError("role", f"role {role.name} has limits, and administrators have none: remove the limits first")
    flags = {flag: getattr(role, flag) or getattr(more, flag) for flag in _FLAGS}
    return replace(role, read=read, write=write, **flags)


def _limited(role: Role, change: LimitRole) -> Role:
    for field, limit in (("max_rate", change.max_rate), ("max_bytes", change.max_bytes)):
        if limit is None:
            continue
        if not 0 <= limit <= LIMIT_MAX:
            raise PolicyError(field, f"{limit} is outside 0 to {LIMIT_MAX}")
        if limit and role.admin:
            raise PolicyError(field, f"role {role.name} has the permission admin, and administrators have no limits")
        role = replace(role, **{field: limit})
    if change.max_bytes and not role.write:
        raise PolicyError("max_bytes", f"role {role.name} may write no prefix, so it stores nothing: grant one first")
    return role


def _revoked(role: Role, less: Role) -> Role:
    lacking = Role(
        role.name,
        _edited(less.read, (), role.read),
        _edited(less.write, (), role.write),
        **_flags_without(less, role),
    )
    if lacking != Role(role.name):
        raise PolicyError("role", f"role {role.name} does not have {rights_text(lacking)}; it has {rights_text(role)}")
    read = _edited(role.read, (), less.read)
    write = _edited(role.write, (), less.write)
    max_bytes = role.max_bytes if write else 0
    return replace(role, read=read, write=write, max_bytes=max_bytes, **_flags_without(role, less))


def _flags_without(role: Role, other: Role) -> dict[str, bool]:
    return {flag: getattr(role, flag) and not getattr(other, flag) for flag in _FLAGS}


# ---- users ----------------------------------------------------------------------------------------------------------


def _existing_user(policy: AccessPolicy, name: str) -> User:
    user = policy.user(_checked_name("user", name))
    if user is None:
        raise PolicyError("user", f"there is no user {name}")
    return user


def _changed_user(policy: AccessPolicy, user: User, change: ChangeUser) -> User:
    for key in change.add_keys:
        _check_key(key)
        owner = policy.owner_of(key)
        if owner is not None and owner.name != user.name:
            raise PolicyError("key", f"the key belongs to user {owner.name}")
    for name in change.add_roles:
        _existing_role(policy, name)
    if not set(change.remove_keys) <= set(user.keys):
        raise PolicyError("key", f"user {user.name} does not have this key")
    for name in change.remove_roles:
        if _checked_name("role", name) not in user.roles:
            raise PolicyError("role", f"user {user.name} does not have role {name}")
    password_hash = user.password_hash if change.password_hash is None else change.password_hash
    if len(password_hash) > PASSWORD_HASH_CHARS_MAX:
        reason = f"the hash has {len(password_hash)} characters, and the limit is {PASSWORD_HASH_CHARS_MAX}"
        raise PolicyError("password_hash", reason)
    # The error does not quote the text, which may be the password itself.
    if change.password_hash and not change.password_hash.startswith(_HASH_SCHEME):
        raise PolicyError("password_hash", "this is no scrypt hash: give the result of hash_password, not the password")
    keys = _edited(user.keys, change.add_keys, change.remove_keys)
    roles = _edited(user.roles, change.add_roles, change.remove_roles)
    return replace(user, keys=keys, roles=roles, password_hash=password_hash)


def _check_key(text: str) -> None:
    try:
        decode_key(text)
    except ValueError as error:
        raise PolicyError("key", f"the key {error}: give the public key that `nokv-node keygen` has printed") from None


def _checked_name(field: str, name: str) -> str:
    if _NAME.fullmatch(name) is None:
        rule = "use 1 to 64 ASCII letters, digits and _ . @ -, and begin with a letter, a digit or _"
        raise PolicyError(field, f"{name!r:.80} is not a valid name: {rule}")
    return name


def _edited[T: str | bytes](present: Iterable[T], added: Iterable[T], removed: Collection[T]) -> tuple[T, ...]:
    return tuple(item for item in sorted(dict.fromkeys((*present, *added))) if item not in removed)


# ---- texts ----------------------------------------------------------------------------------------------------------


def rights_text(role: Role) -> str:
    """The permissions of a role in one line, such as `read "a/", monitor`."""
    parts = [f"read {_prefix_text(prefix)}" for prefix in role.read]
    parts += [f"write {_prefix_text(prefix)}" for prefix in role.write]
    parts += [flag for flag in _FLAGS if getattr(role, flag)]
    return ", ".join([*(parts or ["no permissions"]), *_limit_texts(role.max_rate or None, role.max_bytes or None)])


def _limit_texts(max_rate: int | None, max_bytes: int | None) -> list[str]:
    rate = [] if max_rate is None else [f"at most {max_rate} requests/s" if max_rate else "any rate"]
    return rate + ([] if max_bytes is None else [f"at most {size_text(max_bytes)}" if max_bytes else "any size"])


def _prefix_text(prefix: bytes) -> str:
    return printable(prefix) if prefix else "all keys"


def change_text(change: AccessChange) -> str:
    """What an accepted change does, in one line and without secrets."""
    match change:
        case AddRole(role=role):
            return f"added role {role.name} with {rights_text(role)}"
        case GrantRights(role=role):
            return f"granted {rights_text(role)} to role {role.name}"
        case RevokeRights(role=role):
            return f"revoked {rights_text(role)} from role {role.name}"
        case LimitRole():
            return f"allowed {', '.join(_limit_texts(change.max_rate, change.max_bytes))} for role {change.name}"
        case RemoveRole(name=name):
            return f"removed role {name}"
        case AddUser(user=user):
            return _added_user_text(user)
        case ChangeUser():
            return _changed_user_text(change)
        case RemoveUser(name=name):
            return f"removed user {name}"
        case SwitchAccess(enabled=enabled):
            return f"{'enabled' if enabled else 'disabled'} access control"
        case _:
            assert_never(change)


def _added_user_text(user: User) -> str:
    parts = [f"role {role}" for role in user.roles]
    parts += [f"key {key}" for key in user.keys]
    if user.password_hash:
        parts.append("a password")
    return f"added user {user.name} with {', '.join(parts)}" if parts else f"added user {user.name}"


def _changed_user_text(change: ChangeUser) -> str:
    parts = [f"added role {role}" for role in change.add_roles]
    parts += [f"removed role {role}" for role in change.remove_roles]
    parts += [f"added key {key}" for key in change.add_keys]
    parts += [f"removed key {key}" for key in change.remove_keys]
    if change.password_hash is not None:
        parts.append("set the password" if change.password_hash else "removed the password")
    return f"changed user {change.name}: {', '.join(parts)}"
