"""The gateway's copy of the cluster's users. It is read from the control plane every second, so that checking a command
needs no request.

- A user has at most the permissions of the gateway's own key. Otherwise the gateway would send calls that a node
  refuses, and the calls of other users in the same request would fail too.
- If logins are required and the copy could not be refreshed for OUTDATED_S, no command on keys starts. So a withdrawn
  right ends in time even if the gateway reaches the regions but not the control plane.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NamedTuple, NoReturn

import nokv
from nokv.access.rates import TokenBucket
from nokv.access.rights import Rights, rights_of
from nokv.events import serving
from nokv.events.writer import log_event
from nokv.proto.access import AccessPolicy, AccessReply, Role, User

log = logging.getLogger("nokv.gateway")

REFRESH_S: Final = 1.0
RETRY_S: Final = 0.2
"""Pause after a failed request."""
OUTDATED_S: Final = 5.0
"""Age at which the copy is no longer used. It is longer than an election in the control plane."""
_ALL: Final = Role("", (b"",), (b"",), monitor=True)


class Account(NamedTuple):
    """A user who has a password, with the permissions that the user has at this gateway."""

    name: str
    password_hash: str
    rights: Rights
    rates: tuple[TokenBucket, ...] = ()
    """The rate limits of the user's roles. Nodes cannot apply them, because they see only the gateway's user."""


class Users:
    """The accounts, and whether connections must log in. At first the cluster has no users.

    Args:
        now: a clock that continues while the machine sleeps, in seconds.
        always_required: connections must log in even while the cluster's access control is disabled.
    """

    def __init__(self, now: Callable[[], float], *, always_required: bool = False) -> None:
        self._now: Final = now
        self._always_required: Final = always_required
        self.login_required = always_required
        self.accounts: dict[str, Account] = {}
        self._applied: tuple[AccessPolicy, str] | None = None
        """The policy and the gateway's own user from which `accounts` was built.

        Only these parts of a reply are compared, because the rest is usage, which changes all the time.
        """
        self._rates: dict[str, TokenBucket] = {}
        self._confirmed_s = now()

    @property
    def has_logins(self) -> bool:
        """Whether AUTH checks passwords.

        AUTH does so even before a login is required, so that programs can be given their passwords before logins become
        mandatory.
        """
        return self.login_required or bool(self.accounts)

    @property
    def lacks_passwords(self) -> bool:
        """Whether connections must log in, but no user can."""
        return self.login_required and not self.accounts

    @property
    def reaches_quorum(self) -> bool:
        """Whether the leader of the control plane has answered recently. A leader without a quorum steps down."""
        return self._now() - self._confirmed_s <= OUTDATED_S

    def may_read(self, name: str, key: bytes) -> bool:
        """Whether the connections of a user may read a key."""
        return not self.login_required or (name in self.accounts and self.accounts[name].rights.read.has(key))

    @property
    def is_outdated(self) -> bool:
        """Whether permissions apply and may have been withdrawn without the gateway's knowledge."""
        return self.login_required and not self.reaches_quorum

    async def refresh(self, read: Callable[[], Awaitable[AccessReply]]) -> None:
        """Replace the copy by the result of `read`.

        Raises:
            NokvError: `read` has failed.
        """
        asked_s = self._now()
        reply = await read()
        if (reply.policy, reply.user) != self._applied:
            self._apply(reply)
        self._confirmed_s = asked_s

    async def follow(
        self, read: Callable[[], Awaitable[AccessReply]], on_outage: Callable[[float], None] = lambda _age_s: None
    ) -> NoReturn:
        """Keep the copy current until the task is cancelled. `on_outage` gets the copy's age after each failure."""
        failed = False
        while True:
            await asyncio.sleep(RETRY_S if failed else REFRESH_S)
            try:
                await self.refresh(read)
            except nokv.NokvError as error:
                if not failed:
                    log_event(log, serving.GATEWAY_USERS_UNREADABLE, cause=error)
                failed = True
                on_outage(self._now() - self._confirmed_s)
            else:
                if failed:
                    log_event(log, serving.GATEWAY_USERS_READABLE)
                failed = False

    def _apply(self, reply: AccessReply) -> None:
        policy = reply.policy
        own = policy.user(reply.user) if policy.enabled else None  # the key of a node has no user and all permissions
        limit = _ALL if own is None else _joined_role(policy, own)
        rates = self._updated_rates(policy)
        self.accounts = {
            user.name: Account(
                user.name,
                user.password_hash,
                _limited(_joined_role(policy, user), limit),
                () if rights_of(policy, user).admin else tuple(rates[name] for name in user.roles if name in rates),
            )
            for user in policy.users
            if user.password_hash
        }
        was_required = self.login_required
        self.login_required = policy.enabled or self._always_required
        if self.login_required != was_required:
            log_event(log, serving.GATEWAY_AUTH_CHANGED, need="need" if self.login_required else "no longer need")
        if own is not None and not rights_of(policy, own).gateway:
            log_event(log, serving.GATEWAY_LACKS_RIGHT, user=own.name)
        elif self.lacks_passwords:
            log_event(log, serving.GATEWAY_LACKS_PASSWORDS)
        if policy.enabled and own is None and any(role.max_bytes for role in policy.roles):
            log_event(log, serving.GATEWAY_LACKS_USER)
        self._applied = policy, reply.user

    def _updated_rates(self, policy: AccessPolicy) -> dict[str, TokenBucket]:
        """The token bucket of each role that has a rate.

        Existing buckets are kept, because a new bucket is full and would allow an additional burst.
        """
        old = self._rates
        self._rates = {}
        for role in policy.roles:
            if role.max_rate:
                bucket = self._rates[role.name] = old.get(role.name) or TokenBucket(role.max_rate)
                bucket.per_s = role.max_rate
        return self._rates


def _joined_role(policy: AccessPolicy, user: User) -> Role:
    """One role with the user's permissions to read, write and monitor."""
    roles = [role for role in policy.roles if role.name in user.roles]
    if any(role.admin for role in roles):
        return _ALL
    write = tuple(prefix for role in roles for prefix in role.write)
    read = tuple(prefix for role in roles for prefix in role.read)
    return Role("", read + write, write, monitor=any(role.monitor for role in roles))


def _limited(role: Role, limit: Role) -> Rights:
    """The permissions of a role, reduced to the keys that `limit` allows too.

    The permission to monitor is not reduced, because it concerns only the gateway itself.
    """
    return Rights([Role("", _common(role.read, limit.read), _common(role.write, limit.write), monitor=role.monitor)])


def _common(prefixes: Iterable[bytes], others: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """The prefixes of the keys that begin with one of `prefixes` and with one of `others`."""
    common: list[bytes] = []
    for prefix in prefixes:
        common += [prefix] if prefix.startswith(others) else [other for other in others if other.startswith(prefix)]
    return tuple(common)
