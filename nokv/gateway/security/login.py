"""The user of one connection.

A login stores the name and the hash that the password has matched, and no permissions. So changed permissions apply to
the next command, and the login ends when the password is changed or the user is removed.
"""

from collections.abc import Sequence
from typing import Final

from nokv.access.rights import ALL_RIGHTS, NO_RIGHTS, Rights
from nokv.client.errors import BusyError
from nokv.gateway.arguments import CommandError
from nokv.gateway.databases import Database
from nokv.gateway.metrics import GatewayMetrics
from nokv.gateway.resp import MAY_BE_APPLIED, ClusterError, ErrorReply, Reply
from nokv.gateway.security.commands import PermissionRefusedError, check_rights, needs_login
from nokv.gateway.security.passwords import PasswordChecker
from nokv.gateway.security.refusals import Refusals
from nokv.gateway.security.users import Account, Users

DEFAULT_USER: Final = "default"
"""The user of AUTH with one argument, and the name of a connection that has not logged in."""
OUTDATED: Final = ClusterError(
    "CLUSTERDOWN the gateway cannot read the current permissions: the command was not executed"
)
_CAUSES: Final = {
    "TRYAGAIN": "the cluster is busy, or did not answer in time",
    "CLUSTERDOWN": "the cluster cannot be reached",
    "OOM": "the disks are full",
    "ERR": "the cluster did not answer in time",
}


class Logins:
    """What the logins of all connections share."""

    def __init__(self, users: Users, metrics: GatewayMetrics) -> None:
        self.users: Final = users
        self.metrics: Final = metrics
        self.passwords: Final = PasswordChecker()
        self.refusals: Final = Refusals()


class Login:
    """The login of the connection from `address`."""

    def __init__(self, logins: Logins, address: str) -> None:
        self.users: Final = logins.users
        self._shared: Final = logins
        self._address: Final = address
        self._name = ""
        self._password_hash = ""

    @property
    def name(self) -> str:
        """The name of the user."""
        return DEFAULT_USER if self._account() is None else self._name

    @property
    def is_missing(self) -> bool:
        """Whether the connection has to log in before it can execute commands."""
        return self.users.login_required and self._account() is None

    @property
    def rights(self) -> Rights:
        """What the connection may do now."""
        if not self.users.login_required:
            return ALL_RIGHTS
        account = self._account()
        return NO_RIGHTS if account is None else account.rights

    def is_same_user(self, other: Login) -> bool:
        """Whether both connections are logged in as one user."""
        return self._account() is not None and self._account() is other._account()

    async def log_in(self, user: bytes, password: bytes, wait_s: float) -> None:
        """Become another user. After an error, the previous login stays.

        Raises:
            CommandError: name or password are wrong, or the password could not be checked within `wait_s`.
        """
        if self.users.is_outdated:
            raise CommandError(OUTDATED)
        name = user.decode("latin-1")
        account = self.users.accounts.get(name)
        password_hash = "" if account is None else account.password_hash
        host = self._address.rpartition(":")[0]
        try:
            is_right = await self._shared.passwords.check(user, password, password_hash, host=host, wait_s=wait_s)
        except TimeoutError:
            self._shared.refusals.add("login refused: too many passwords wait for their check", self._address)
            raise CommandError("TRYAGAIN too many passwords wait for their check") from None
        current = self.users.accounts.get(name)
        if not is_right or current is None or current.password_hash != password_hash:
            self._shared.metrics.login_failures += 1
            if account is None:  # the name is not logged, because it may be a password in the wrong place
                self._shared.refusals.add("login refused: no user with a password has this name", self._address)
            else:
                self._shared.refusals.add(f"login refused: wrong password for user {name}", self._address, user=name)
            raise CommandError("WRONGPASS invalid username-password pair or user is disabled.")
        self._name = name
        self._password_hash = password_hash

    def reserve_rate(self, keys: int, now_ms: int, left_s: float) -> float:
        """Count commands on this many keys towards the rates of the user's roles. Returns the seconds until their turn.

        Raises:
            BusyError: the turn would leave less than half of `left_s`.
        """
        account = self._account()
        if account is None or not account.rates:
            return 0.0
        wait_s = max(rate.wait_ms(now_ms) for rate in account.rates) / 1000
        if wait_s > left_s / 2:
            raise BusyError("the user exceeds the max_rate of a role: the command was not executed")
        self.charge_rate(max(1, keys), now_ms)
        return wait_s

    def charge_rate(self, keys: int, now_ms: int) -> None:
        """Count keys towards the rates of the user's roles, without waiting. An excess delays later commands."""
        if (account := self._account()) is not None:
            for rate in account.rates:
                rate.charge(min(keys, rate.per_s), now_ms)

    def log_out(self) -> None:
        """Become a connection that has not logged in."""
        self._name = self._password_hash = ""

    def check(self, request: Sequence[bytes], database: Database) -> None:
        """Check that the connection may execute a request. See `check_rights` for the arguments.

        Raises:
            PermissionRefusedError: the connection lacks a login or a permission. The caller logs the refusal.
        """
        if self.is_missing and needs_login(request):
            raise PermissionRefusedError("NOAUTH Authentication required.")
        check_rights(self.rights, request, database)

    def log(self, command: bytes, error: PermissionRefusedError) -> None:
        """Log and count the refusal of a known command."""
        self._shared.metrics.denials += 1
        fields = {"user": self._name, "command": command.decode().lower(), **error.fields}
        if not self.is_missing:
            message = f"command refused: user {self._name} lacks the permission"
        elif self._name:
            message = f"command refused: user {self._name} was removed or has another password"
        else:
            message = "command refused: the connection has not logged in"
        self._shared.refusals.add(message, self._address, **fields)

    def shown(self, reply: Reply) -> Reply:
        """A reply without details that the user may not see.

        The calls of several connections travel in one request, so a failure may name a key of another user.
        """
        if not isinstance(reply, ErrorReply) or self.rights.read.is_everything:
            return reply
        code = reply.partition(" ")[0]
        is_unknown = reply.endswith(MAY_BE_APPLIED)
        if is_unknown or isinstance(reply, ClusterError):
            return type(reply)(f"{code} {_CAUSES[code]}{MAY_BE_APPLIED if is_unknown else ''}")
        return reply

    def _account(self) -> Account | None:
        account = self.users.accounts.get(self._name)
        return account if account is not None and account.password_hash == self._password_hash else None
