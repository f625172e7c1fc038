"""Users and roles in the manifest process: it answers the requests that manage them, hides keys in its replies, and
tells the routers whether this replica of group 0 has the current permissions.

The routers have checked each request before it arrives here (nokv.router.guard). The rules are in `nokv.access`.
"""

from collections.abc import Callable, Mapping
from hashlib import sha256
from itertools import islice
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from nokv.access.hiding import shown_report, shown_routes
from nokv.access.policy import LAST_CHANGE_RECORD, PolicyError, change_text, last_change_of, policy_of, record_changes
from nokv.access.rights import NO_RIGHTS, Caller, Callers, rights_of
from nokv.control.replicated.safe_point import HOLDERS_MAX
from nokv.control.replicated.state import ControlState
from nokv.control.stores.heartbeats import Heartbeats
from nokv.events import administration
from nokv.events.journal import Journal
from nokv.manifest.client_handlers import ClientCall, Handler, Handlers, RecordChange
from nokv.manifest.heartbeat_parts import HeartbeatPart
from nokv.proto import errors
from nokv.proto.access import (
    AccessChange,
    AccessPolicy,
    AccessReply,
    AccessRequest,
    AddUser,
    ChangeAccessRequest,
    ChangeUser,
    Freshness,
    LastChange,
    RoleUsage,
    SwitchAccess,
    denial,
    is_diagnosis,
)
from nokv.proto.control import HoldSafePointRequest, RegionRoute, StatusReply
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import physical_ms
from nokv.proto.placement.scheduling import OperationsReply
from nokv.proto.replication.link import CALLER_TAG_BYTES, CLIENT_PREFIX_BYTES, parse_caller_tag
from nokv.proto.stores import StoresReply
from nokv.workers.replica.replica import Replica

BEHIND_MS: Final = 2000
"""If another store has applied a change of users or roles, and this node still lacks the change after this time, this
node stops serving users."""
HOLDS_MAX: Final = HOLDERS_MAX // 4
"""Maximum number of holds of the safe point by one user. A user also gets no further hold if the number of the user's
holds has reached the number of free places for holds, so that places remain for other users (nokv.access.shares)."""
HOLD_AGE_MS_MAX: Final = 24 * 3_600_000
"""Age of the oldest timestamp that a user may hold. The age is limited because a hold stops garbage collection for the
keys of all users."""

_REPORTS: Final = (StatusReply, OperationsReply, StoresReply)
"""Replies for monitoring that can contain keys."""


class AccessDriver:
    """The users and roles on this node. Times are monotonic milliseconds."""

    def __init__(
        self,
        state: ControlState,
        replica: Replica,
        heartbeats: Heartbeats,
        journal: Journal,
        *,
        role_usage: Callable[[], Mapping[str, RoleUsage]],
        has_curve: bool,
        is_allowed_client: Callable[[str], bool] | None = None,
    ) -> None:
        self._state: Final = state
        self._journal: Final = journal
        self._replica: Final = replica
        self._heartbeats: Final = heartbeats
        self._role_usage: Final = role_usage
        self._has_curve: Final = has_curve
        self._is_allowed_client: Final = is_allowed_client

        self._callers = Callers(policy_of(state.records))
        self._last_change = last_change_of(state.records)
        self._behind_since_ms: int | None = None
        self.freshness = Freshness.UNCONFIRMED if has_curve else Freshness.CURRENT

    @property
    def may_be_enabled(self) -> bool:
        """Whether access control is enabled, or may have been enabled by a change that this replica still lacks."""
        return self._callers.policy.enabled or self.freshness is not Freshness.CURRENT

    @property
    def policy(self) -> AccessPolicy:
        """The users and roles that this replica has applied."""
        return self._callers.policy

    @property
    def revision(self) -> int:
        """The revision of the last change of the policy that this replica has applied."""
        return self._last_change.revision

    def follow(self) -> None:
        """Rebuild the policy from the newest applied records, and log the last change of the policy."""
        records = self._state.records
        if records.revision == self._callers.policy.revision:
            return
        self._callers = Callers(policy_of(records))
        before = self._last_change
        self._last_change = last_change_of(records)
        if self._last_change != before:
            self._journal.add(administration.ACCESS_CHANGED, change=self._last_change.text, revision=self.revision)

    def tick(self, now_ms: int) -> None:
        """Update `freshness` by comparing this replica's revision of the policy with the revisions of the other
        stores."""
        if not self._has_curve:
            return
        seen = (self._heartbeats.store(store.id) for store in self._state.stores())
        leader = self._heartbeats.store(self._replica.not_leader().leader_store) if not self._replica.leads else None
        if any(one is not None and one.heartbeat.access_revision > self.revision for one in (*seen, leader)):
            self._behind_since_ms = now_ms if self._behind_since_ms is None else self._behind_since_ms
            if now_ms - self._behind_since_ms >= BEHIND_MS:
                self.freshness = Freshness.OUTDATED
            return
        self._behind_since_ms = None
        # Having the leader's revision is not enough, because a new leader may not have applied the changes of earlier
        # terms yet. So this replica must also have applied an entry of the current term.
        if self._replica.serves_reads or (leader is not None and self._replica.applied_term == self._replica.term):
            self.freshness = Freshness.CURRENT

    def heartbeat_part(self, now_ms: int) -> HeartbeatPart:
        """See HeartbeatSource."""
        return HeartbeatPart(access_revision=self.revision)

    # ---- requests ---------------------------------------------------------------------------------------------------

    def client_handlers(self) -> Handlers:
        """See Service."""
        return {
            Kind.ACCESS: Handler(AccessRequest, self._show_policy),
            Kind.CHANGE_ACCESS: Handler(ChangeAccessRequest, self._change_policy),
        }

    def _key(self, address: bytes) -> tuple[str, bool]:
        """The public key of a client, and whether the key belongs to a node."""
        tag = address[CLIENT_PREFIX_BYTES : CLIENT_PREFIX_BYTES + CALLER_TAG_BYTES]
        return parse_caller_tag(tag if self._has_curve else b"")

    def caller(self, address: bytes) -> Caller:
        """The sender of a request."""
        key, is_node = self._key(address)
        return self._callers.of(key, is_node=is_node)

    def must_wait(self, address: bytes, kind: int) -> bool:
        """Whether a client's request must be refused for now, because this process may have outdated permissions.

        Requests for the status are an exception while the node has found no leader since its start, because the
        operator must be able to see this problem. `shown` removes the keys from such a status.
        """
        return not (kind == Kind.TSO or self._knows_rights(address) or is_diagnosis(kind, self.freshness))

    def _knows_rights(self, address: bytes) -> bool:
        return self.freshness is Freshness.CURRENT or self._key(address)[1]

    def _show_policy(self, call: ClientCall, request: AccessRequest) -> AccessReply | errors.ErrorDetail:
        """The policy and the usage of its roles, as far as the client may see them."""
        if not request.any_store and not self._replica.serves_reads:
            is_new = self._replica.leads
            return errors.ServerIsBusy("the control plane has a new leader") if is_new else self._replica.not_leader()

        caller = call.caller
        policy = self._callers.policy
        if not caller.rights.gateway:
            users = tuple(replace(user, password_hash="") for user in policy.users if user.name == caller.user)
            roles = tuple(role for role in policy.roles if any(role.name in user.roles for user in users))
            policy = AccessPolicy(policy.enabled, users, roles, policy.revision)

        usage = self._role_usage()
        shown_usage = {role.name: usage[role.name] for role in policy.roles if role.name in usage}
        return AccessReply(policy, caller.user, shown_usage)

    def _change_policy(self, call: ClientCall, request: ChangeAccessRequest) -> RecordChange:
        return RecordChange(self.changes(call.address, request.change))

    def changes(self, address: bytes, change: AccessChange) -> dict[str, bytes | None] | errors.ErrorDetail:
        """The changes of the cluster records for a client's request, or its refusal."""
        caller = self.caller(address)
        records = self._state.records
        if not caller.rights.admin:  # the router has checked this right too, but its policy may be older
            return denial(f"{caller.title} may not do this without the permission admin")
        try:
            changes = record_changes(records, change)
            self._check_new_keys(change)
            if change == SwitchAccess(True):
                self._check_enabling(address)
            elif change == SwitchAccess(False) and changes:
                self._check_disabling(address)
        except PolicyError as error:
            return errors.InvalidArgument(error.field, str(error))
        if changes:
            last = LastChange(records.revision + 1, f"{caller.title} {change_text(change)}")
            changes[LAST_CHANGE_RECORD] = encode_body(last)
        return changes

    def _check_new_keys(self, change: AccessChange) -> None:
        """Refuse to give a user the key of a node. Such a user would have all permissions, whatever its roles are."""
        if isinstance(change, AddUser | ChangeUser):
            keys = change.user.keys if isinstance(change, AddUser) else change.add_keys
            if store := next((one for one in self._state.stores() if one.server_key in keys), None):
                reason = f"the key is that of node {store.id}, which has all permissions: use `nokv-node keygen client`"
                raise PolicyError("key", reason)

    def _check_enabling(self, address: bytes) -> None:
        """Refuse to enable access control unless the sender keeps its own permissions. This check proves that the key
        of an administrator was entered correctly."""
        if not self._has_curve:
            raise PolicyError("change", "the nodes have no CURVE keys, so they cannot recognise users")
        (key, is_node) = self._key(address)
        policy = self._callers.policy
        user = policy.owner_of(key)
        if not is_node and (user is None or not rights_of(policy, user).admin):
            reason = f"the key {key} belongs to no administrator and would lose access: use the key of an administrator"
            raise PolicyError("change", reason)

    def _check_disabling(self, address: bytes) -> None:
        """Refuse to disable access control if no administrator could connect afterwards to enable it again. A request
        with the key of a node passes, because a node always accepts its own key."""
        policy = self._callers.policy
        is_allowed = self._is_allowed_client
        if is_allowed is None or self._key(address)[1]:
            return
        if not any(is_allowed(key) for user in policy.users if rights_of(policy, user).admin for key in user.keys):
            reason = (
                "no key of an administrator is in clients.allow, so all of them would lose access: first run "
                "`nokv-node keygen allow DIR KEY --plane client` on every node, for each key that must keep access"
            )
            raise PolicyError("change", reason)

    # ---- replies ----------------------------------------------------------------------------------------------------

    def routes(self, address: bytes, start: bytes, limit: int) -> tuple[tuple[RegionRoute, ...], bool]:
        """Like `Directory.routes`, but hides the region boundaries that are keys which the client may not read."""
        directory = self._state.directory
        rights = self.caller(address).rights
        if rights.read.is_everything:
            return directory.routes(start, limit)
        shown = shown_routes(directory.all_routes(), rights)
        page = tuple(islice((one for one in shown if not one.region.end or start < one.region.end), limit + 1))
        return page[:limit], len(page) > limit

    def shown(self, address: bytes, reply: Struct) -> Struct:
        """A reply without the keys that the client may not read."""
        if not self.may_be_enabled or not isinstance(reply, _REPORTS):
            return reply
        readable = (self.caller(address).rights if self._knows_rights(address) else NO_RIGHTS).read
        return reply if readable.is_everything else shown_report(reply, readable)


def own_hold(
    state: ControlState, caller: Caller, request: HoldSafePointRequest
) -> HoldSafePointRequest | errors.ErrorDetail:
    """Check a request to hold the safe point against the limits for users, and rename the hold so that no other
    user can renew or release it."""
    if caller.rights.admin:
        return request

    prefix = hold_prefix(caller.user)
    name = prefix + _digest(request.name)
    holders = state.safe_point.holders
    own = [hold.name for hold in holders if hold.name.startswith(prefix)]
    holds_max = min(HOLDS_MAX, HOLDERS_MAX - len(holders))
    if request.ts and name not in own and len(own) >= holds_max:
        return errors.LimitExceeded("holds_of_user_max", holds_max, len(own) + 1)

    age_ms = physical_ms(state.tso_ahead) - physical_ms(request.ts)
    if request.ts >= state.safe_point.ts and request.ts and age_ms > HOLD_AGE_MS_MAX:
        return errors.LimitExceeded("hold_age_ms_max", HOLD_AGE_MS_MAX, age_ms)
    return replace(request, name=name)


def hold_prefix(user: str) -> str:
    """The prefix in the names of a user's holds. Holds of administrators have no prefix."""
    return _digest(user) + "/"


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:24]
