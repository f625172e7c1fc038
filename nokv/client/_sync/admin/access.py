# Generated from _async/admin/access.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""`client.access`: the users and roles of the cluster.

A change returns when all nodes that answer apply it, so a program can use a new key or right at once.
"""

from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from nokv.client._sync.admin.data_format import call_with_format
from nokv.client._sync.request_sender import RequestSender
from nokv.client.call_context import CallContext
from nokv.client.connections.connection import Endpoint
from nokv.client.connections.net import Request
from nokv.client.errors import ProtocolError, UsageError
from nokv.client.limits import BytesLike, as_bytes
from nokv.proto.access import (
    AccessChange,
    AccessPolicy,
    AccessReply,
    AccessRequest,
    AddRole,
    AddUser,
    ChangeAccessRequest,
    ChangeUser,
    GrantRights,
    RemoveRole,
    RemoveUser,
    RevokeRights,
    Role,
    SwitchAccess,
    User,
)
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import GROUP_ZERO
from nokv.proto.public_keys import NOT_PUBLIC, is_secret_or_mistyped
from nokv.proto.replication.cluster_records import RECORDS_FORMAT, RecordsChanged

APPLIED_S: Final = 1.0
"""Longest wait until the other nodes apply a change. They need one round trip, unless they are down."""
POLL_S: Final = 0.02

_decode_access: Final = msgspec.msgpack.Decoder(AccessReply).decode
_decode_changed: Final = msgspec.msgpack.Decoder(RecordsChanged).decode


class Access:
    """`client.access`.

    A refused change changes nothing. All changes raise these errors:

    - UsageError: a name or key is invalid, something to change or remove does not exist, or the cluster would be left
      without an administrator.
    - PermissionDeniedError: rights are enabled, and the client's user is no administrator.
    - UpgradeRequiredError: a node runs an older version, or is down before the first change of an upgraded cluster.
    - NokvError: as for a write.
    """

    def __init__(self, begin: Callable[[str], CallContext], sender: RequestSender) -> None:
        self._begin = begin
        self._net = sender.net
        self._sender = sender

    def policy(self) -> AccessPolicy:
        """All users and roles, and whether they apply. A user who is no administrator sees only itself and its roles.

        Raises:
            NokvError: as for a write.
        """
        return (self.read()).policy

    def whoami(self) -> User | None:
        """The user who has the client's key, or None.

        Raises:
            NokvError: as for a write.
        """
        reply = self.read()
        return reply.policy.user(reply.user)

    def read(self) -> AccessReply:
        """The results of `policy` and the name of `whoami`, with one request.

        Raises:
            NokvError: as for a write.
        """
        with self._begin("access") as ctx:
            try:
                return self._sender.call_control(ctx, Kind.ACCESS, encode_body(AccessRequest()), _decode_access)
            except ProtocolError as error:
                if error.code != "unknown_kind":
                    raise
                return AccessReply(AccessPolicy())  # a cluster with an older node has no users

    def enable(self) -> None:
        """Apply users and roles from now on. The client's key must belong to an administrator or to a node."""
        self._change("enable_access", SwitchAccess(True))

    def disable(self) -> None:
        """Give all rights to the keys in `clients.allow` again, and none to other keys. Users and roles stay stored.

        The list must have the key of an administrator, unless the client's key is that of a node.
        """
        self._change("disable_access", SwitchAccess(False))

    # ---- roles ------------------------------------------------------------------------------------------------------

    def add_role(
        self,
        name: str,
        *,
        read: Iterable[BytesLike] = (),
        write: Iterable[BytesLike] = (),
        monitor: bool = False,
        admin: bool = False,
        gateway: bool = False,
    ) -> None:
        """Create a role. It is no error if the role exists with the same rights.

        Args:
            read: prefixes of the keys that the role may read; b"": all keys.
            write: prefixes of the keys that the role may read and write.
            monitor: the role may see the state of the cluster, without keys that it may not read.
            admin: the role may do everything.
            gateway: the role may read all users with the hashes of their passwords, as the Redis gateway does.
        """
        self._change("add_role", AddRole(_role(name, read, write, monitor=monitor, admin=admin, gateway=gateway)))

    def grant(
        self,
        role: str,
        *,
        read: Iterable[BytesLike] = (),
        write: Iterable[BytesLike] = (),
        monitor: bool = False,
        admin: bool = False,
        gateway: bool = False,
    ) -> None:
        """Add rights to a role. See `add_role`."""
        self._change(
            "grant", GrantRights(_role(role, read, write, monitor=monitor, admin=admin, gateway=gateway))
        )

    def revoke(
        self,
        role: str,
        *,
        read: Iterable[BytesLike] = (),
        write: Iterable[BytesLike] = (),
        monitor: bool = False,
        admin: bool = False,
        gateway: bool = False,
    ) -> None:
        """Take rights from a role. Prefixes must be given exactly as they were granted."""
        self._change(
            "revoke", RevokeRights(_role(role, read, write, monitor=monitor, admin=admin, gateway=gateway))
        )

    def remove_role(self, name: str) -> None:
        """Delete a role that no user has."""
        self._change("remove_role", RemoveRole(_text("name", name)))

    # ---- users ------------------------------------------------------------------------------------------------------

    def add_user(self, name: str, *, keys: Iterable[str] = (), roles: Iterable[str] = ()) -> None:
        """Create a user with public CURVE keys and existing roles. It is no error if the same user exists."""
        user = User(_text("name", name), _public_keys("keys", keys), _texts("roles", roles))
        self._change("add_user", AddUser(user))

    def change_user(
        self,
        name: str,
        *,
        add_keys: Iterable[str] = (),
        remove_keys: Iterable[str] = (),
        add_roles: Iterable[str] = (),
        remove_roles: Iterable[str] = (),
    ) -> None:
        """Change the keys and roles of a user in one step."""
        keys = _public_keys("add_keys", add_keys), _texts("remove_keys", remove_keys)
        roles = _texts("add_roles", add_roles), _texts("remove_roles", remove_roles)
        self._change("change_user", ChangeUser(_text("name", name), *keys, *roles))

    def set_password_hash(self, name: str, password_hash: str) -> None:
        """Set a user's password for the Redis gateway to the result of
        `nokv.gateway.security.passwords.hash_password`. "" removes the password."""
        change = ChangeUser(_text("name", name), password_hash=_text("password_hash", password_hash))
        self._change("set_password_hash", change)

    def remove_user(self, name: str) -> None:
        """Delete a user. Its open connections lose their access."""
        self._change("remove_user", RemoveUser(_text("name", name)))

    # ---- requests ---------------------------------------------------------------------------------------------------

    def _change(self, operation: str, change: AccessChange) -> None:
        body = encode_body(ChangeAccessRequest(change))
        with self._begin(operation) as ctx:
            kind = Kind.CHANGE_ACCESS
            changed = call_with_format(self._sender, ctx, RECORDS_FORMAT, kind, body, _decode_changed)
            self._wait_until_applied(ctx, changed.revision)

    def _wait_until_applied(self, ctx: CallContext, revision: int) -> None:
        """Wait for the nodes that answer with an older revision. The change is made, so this raises no timeout."""
        until = min(ctx.deadline, self._net.now() + APPLIED_S)
        body = encode_body(AccessRequest(any_store=True))
        behind: list[Request] = [
            (Endpoint(store.client_addr, store.server_key), Kind.ACCESS, GROUP_ZERO, body, until, ctx.trace)
            for store in self._sender.cache.stores()
        ]
        while behind and self._net.now() < until:
            answers = self._net.request_many(behind)
            behind = [
                request
                for request, (code, reply) in zip(behind, answers, strict=True)
                if code == Kind.OK and ctx.decode(_decode_access, reply).policy.revision < revision
            ]
            if behind:
                self._net.sleep(POLL_S)


def _role(
    name: str, read: Iterable[BytesLike], write: Iterable[BytesLike], *, monitor: bool, admin: bool, gateway: bool
) -> Role:
    flags = bool(monitor), bool(admin), bool(gateway)
    return Role(_text("the role", name), _prefixes("read", read), _prefixes("write", write), *flags)


def _prefixes(argument: str, prefixes: Iterable[BytesLike]) -> tuple[bytes, ...]:
    if isinstance(prefixes, str | bytes | bytearray | memoryview):
        raise TypeError(f"{argument} must be a list of prefixes, not {type(prefixes).__name__}")
    return tuple(as_bytes("prefix", prefix) for prefix in prefixes)


def _public_keys(argument: str, keys: Iterable[str]) -> tuple[str, ...]:
    """The client checks this, because a secret key must not reach the nodes, which store and log the keys of users."""
    texts = _texts(argument, keys)
    if any(map(is_secret_or_mistyped, texts)):
        raise UsageError(NOT_PUBLIC)
    return texts


def _texts(argument: str, texts: Iterable[str]) -> tuple[str, ...]:
    if isinstance(texts, str | bytes):
        raise TypeError(f"{argument} must be a list of str, not {type(texts).__name__}")
    return tuple(_text(f"each of {argument}", text) for text in texts)


def _text(argument: str, text: str) -> str:
    if not isinstance(text, str):
        raise TypeError(f"{argument} must be a str, not {type(text).__name__}")
    return text
