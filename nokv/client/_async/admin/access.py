"""`client.access`: the users and roles of the cluster.

A change returns when all nodes that answer apply it, so a program can use a new key or right at once.
"""

from collections.abc import Callable, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from nokv.client._async.request_sender import RequestSender
from nokv.client.access_arguments import as_limit, as_public_keys, as_text, as_texts, new_rights, role_of
from nokv.client.calls.call_context import CallContext
from nokv.client.errors import UsageError
from nokv.client.limits import BytesLike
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
    LimitRole,
    RemoveRole,
    RemoveUser,
    RevokeRights,
    RoleUsage,
    SwitchAccess,
    User,
)
from nokv.proto.frame import Kind, encode_body
from nokv.proto.replication.cluster_records import RecordsChanged

APPLIED_S: Final = 1.0
"""Longest wait until the other nodes apply a change. A running node applies the change within one round trip."""
POLL_S: Final = 0.02

_decode_access: Final = msgspec.msgpack.Decoder(AccessReply).decode
_decode_changed: Final = msgspec.msgpack.Decoder(RecordsChanged).decode


class AsyncAccess:
    """`client.access`: manage the users and roles of the cluster.

    A refused change changes nothing. All changes raise these errors:

    - UsageError: a name or key is invalid, something to change or remove does not exist, or the cluster would be left
      without an administrator.
    - PermissionDeniedError: access control is enabled, and the client's user is no administrator.
    - UpgradeRequiredError: an absent node keeps an upgraded cluster at a data format that is too low.
    - NokvError: as for a write.
    """

    def __init__(self, begin: Callable[[str], CallContext], sender: RequestSender) -> None:
        self._begin = begin
        self._net = sender.net
        self._sender = sender

    async def policy(self) -> AccessPolicy:
        """All users and roles, and whether they apply. A user who is no administrator sees only itself and its roles.

        Raises:
            NokvError: as for a write.
        """
        return (await self.read()).policy

    async def whoami(self) -> User | None:
        """The user who has the client's key, or None.

        Raises:
            NokvError: as for a write.
        """
        reply = await self.read()
        return reply.policy.user(reply.user)

    async def read(self) -> AccessReply:
        """Return the policy and the name of the client's user, with one request.

        Raises:
            NokvError: as for a write.
        """
        with self._begin("access") as ctx:
            return await self._sender.call_control(ctx, Kind.ACCESS, encode_body(AccessRequest()), _decode_access)

    async def enable(self) -> None:
        """Apply users and roles from now on. The client's key must belong to an administrator or to a node."""
        await self.change("enable_access", SwitchAccess(True))

    async def disable(self) -> None:
        """Give all permissions to the keys in `clients.allow` again, and none to other keys. Users and roles stay
        stored.

        `clients.allow` must have the key of an administrator, unless the client's key is that of a node.
        """
        await self.change("disable_access", SwitchAccess(False))

    # ---- roles ------------------------------------------------------------------------------------------------------

    async def add_role(
        self,
        name: str,
        *,
        read: Iterable[BytesLike] = (),
        write: Iterable[BytesLike] = (),
        monitor: bool = False,
        admin: bool = False,
        gateway: bool = False,
        max_rate: int = 0,
        max_bytes: int = 0,
    ) -> None:
        """Create a role. It is no error if the role exists with the same permissions and limits.

        Args:
            read: prefixes of the keys that the role may read; b"": all keys.
            write: prefixes of the keys that the role may read and write.
            monitor: the role may see the state of the cluster, without keys that it may not read.
            admin: the role may do everything.
            gateway: the role may read all users with the hashes of their passwords, as the Redis gateway does.
            max_rate: requests per second of all users of the role together; 0: no limit.
            max_bytes: stored bytes under the prefixes in `write`; 0: no limit.
        """
        role = new_rights(role_of(name, read, write, monitor=monitor, admin=admin, gateway=gateway))
        role = replace(role, max_rate=as_limit("max_rate", max_rate), max_bytes=as_limit("max_bytes", max_bytes))
        await self.change("add_role", AddRole(role))

    async def limit(self, role: str, *, max_rate: int | None = None, max_bytes: int | None = None) -> None:
        """Change the limits of a role (see `add_role`). None keeps a limit, and 0 removes it."""
        if max_rate is None and max_bytes is None:
            raise UsageError("no limit was given: pass max_rate or max_bytes; 0 removes a limit")
        rate = None if max_rate is None else as_limit("max_rate", max_rate)
        size = None if max_bytes is None else as_limit("max_bytes", max_bytes)
        await self.change("limit", LimitRole(as_text("the role", role), rate, size))

    async def usage(self) -> dict[str, RoleUsage]:
        """The `rate` and the `stored_bytes` of the roles in `policy` that have limits. The numbers are a few seconds
        old.

        Raises:
            NokvError: as for a write.
        """
        return (await self.read()).usage

    async def grant(
        self,
        role: str,
        *,
        read: Iterable[BytesLike] = (),
        write: Iterable[BytesLike] = (),
        monitor: bool = False,
        admin: bool = False,
        gateway: bool = False,
    ) -> None:
        """Add permissions to a role. See `add_role`."""
        await self.change(
            "grant", GrantRights(new_rights(role_of(role, read, write, monitor=monitor, admin=admin, gateway=gateway)))
        )

    async def revoke(
        self,
        role: str,
        *,
        read: Iterable[BytesLike] = (),
        write: Iterable[BytesLike] = (),
        monitor: bool = False,
        admin: bool = False,
        gateway: bool = False,
    ) -> None:
        """Take permissions from a role. Prefixes must be given exactly as they were granted."""
        await self.change(
            "revoke", RevokeRights(role_of(role, read, write, monitor=monitor, admin=admin, gateway=gateway))
        )

    async def remove_role(self, name: str) -> None:
        """Delete a role that no user has."""
        await self.change("remove_role", RemoveRole(as_text("name", name)))

    # ---- users ------------------------------------------------------------------------------------------------------

    async def add_user(self, name: str, *, keys: Iterable[str] = (), roles: Iterable[str] = ()) -> None:
        """Create a user with public CURVE keys and existing roles. It is no error if the same user exists."""
        user = User(as_text("name", name), as_public_keys("keys", keys), as_texts("roles", roles))
        await self.change("add_user", AddUser(user))

    async def change_user(
        self,
        name: str,
        *,
        add_keys: Iterable[str] = (),
        remove_keys: Iterable[str] = (),
        add_roles: Iterable[str] = (),
        remove_roles: Iterable[str] = (),
    ) -> None:
        """Change the keys and roles of a user in one step."""
        keys = as_public_keys("add_keys", add_keys), as_texts("remove_keys", remove_keys)
        roles = as_texts("add_roles", add_roles), as_texts("remove_roles", remove_roles)
        await self.change("change_user", ChangeUser(as_text("name", name), *keys, *roles))

    async def set_password_hash(self, name: str, password_hash: str) -> None:
        """Set a user's password for the Redis gateway to the result of
        `nokv.gateway.security.passwords.hash_password`. "" removes the password."""
        change = ChangeUser(as_text("name", name), password_hash=as_text("password_hash", password_hash))
        await self.change("set_password_hash", change)

    async def remove_user(self, name: str) -> None:
        """Delete a user. Its open connections lose their access."""
        await self.change("remove_user", RemoveUser(as_text("name", name)))

    # ---- requests ---------------------------------------------------------------------------------------------------

    async def change(self, operation: str, change: AccessChange) -> None:
        """Make any change, for programs that copy users and roles. `operation` names the call in errors and hooks."""
        body = encode_body(ChangeAccessRequest(change))
        with self._begin(operation) as ctx:
            changed = await self._sender.call_control(ctx, Kind.CHANGE_ACCESS, body, _decode_changed)
            await self._wait_until_applied(ctx, changed.revision)

    async def _wait_until_applied(self, ctx: CallContext, revision: int) -> None:
        """Wait until no node answers with an older revision. The change is already stored, so a timeout is no error."""
        until = min(ctx.deadline, self._net.now() + APPLIED_S)
        behind = list(self._sender.cache.stores())
        while behind and self._net.now() < until:
            answers = await self._sender.poll_stores(ctx, behind, Kind.ACCESS, AccessRequest(any_store=True), until)
            behind = [
                store
                for store, (code, reply) in answers
                if code == Kind.OK and ctx.decode(_decode_access, reply).policy.revision < revision
            ]
            if behind:
                await self._net.sleep(POLL_S)
