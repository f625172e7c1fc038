"""Checks the permissions and limits of every request, and removes the keys that a user may not read from the replies of
workers. The guard stands between the client plane and the dispatcher, which is the only way from a client to the
processes of a node.

- Each message is checked against the CURVE key of its connection, so revoking a right also applies to open connections.
- The guard keeps no state about connections. Instead it puts the sender's key in front of the connection identity that
  it gives to the dispatcher (proto.replication.link.caller_tag). So the address of a reply contains the key, and the
  manifest learns the sender too.
- Until the manifest has confirmed the users and roles, only connections with the key of a node are served. Users with
  the permission to monitor can still get the status, in which all data keys are hidden.
- A refused request reaches no other process.

nokv.access has the rules. The manifest hides keys in its own replies.
"""

from contextlib import suppress
from struct import Struct
from typing import Final

import msgspec

from nokv.access.hiding import needs_leader, shown_lock, shown_region
from nokv.access.policy import policy_of
from nokv.access.quotas import Account, Quotas
from nokv.access.requests import ADMIN, ADMIN_READ, JOINING, RULES, Rule, reservable_part
from nokv.access.rights import MONITORING, NO_RIGHTS, Caller, Callers, Rights
from nokv.config import RouterSection
from nokv.events.administration import ADMIN_REQUEST
from nokv.events.journal import Journal
from nokv.events.routing import ACCESS_WITHOUT_KEYS, REQUEST_REFUSED
from nokv.proto import errors
from nokv.proto.access import RIGHTS_UNKNOWN, AccessPolicy, Freshness, Role, denial, is_diagnosis
from nokv.proto.control import Routing
from nokv.proto.frame import DECODE_ERRORS, DRAINS, HEADER, HEADER_BYTES, MAGIC, VERSION, Kind, encode, encode_body
from nokv.proto.kv import PREWRITE_KINDS, CheckTxnStatusRequest, PrewriteUpdatesReply
from nokv.proto.replication.link import CALLER_TAG_BYTES, caller_tag, parse_caller_tag
from nokv.proto.waiting.reservations import ReserveReply, decode_reserve, decode_reserve_reply
from nokv.router.auth import Gate, Standing
from nokv.router.dispatch import Dispatcher
from nokv.router.frames import FIELDS, FROM_CLIENTS, PREFIX
from nokv.router.refusals import RefusalLog

WAIT_MS_MAX: Final = 10_000
"""Longest time for which a user's request may wait for a change of the data.

The user may lose the permission to read while the request waits. That is tolerable, because the reply contains no key.
"""
REPEATED_MS: Final = 2000
"""An administrative request that equals the previous one within this time is a retry, and is not logged again."""
LOGGED_CHARS_MAX: Final = 1000
"""Longer requests are cut in the log."""

_ERROR: Final = int(Kind.ERROR)
_AWAIT_CHANGE: Final = int(Kind.KV_AWAIT_CHANGE)
_RESERVE: Final = int(Kind.KV_RESERVE)
_NAMES: Final = {int(kind): kind.name for kind in Kind}
_UNCHECKED: Final = frozenset({int(Kind.HELLO), int(Kind.PING)})

_MARK_SHIFT: Final = 48
_PREWRITE_MARK: Final = 0xFFFE
_RESERVE_MARK: Final = 0xFFFF
_MARKS: Final = dict.fromkeys(map(int, PREWRITE_KINDS), _PREWRITE_MARK) | {_RESERVE: _RESERVE_MARK}
"""Each kind of request whose result can contain locks has a number, its *mark*. The guard must recognise these results,
to hide the keys in them that the user may not read.

A reply does not name the kind of its request. So the guard writes the mark into the upper bits of the request id, which
the reply repeats.
"""
_MARKED_FROM: Final = _PREWRITE_MARK << _MARK_SHIFT
_REQUEST_FIELDS: Final = Struct(">3sBIIIQQ").unpack_from
"""The fields of frames.FIELDS, with the trace id after the kind and the deadline after the length."""
_REPLY_FIELDS: Final = Struct(">3xB4xI4xQ").unpack_from
"""Kind, length of the body and request id."""

_ALL_BUT_ADMIN: Final = Rights((Role("", write=(b"",), monitor=True),))
_decode_prewrite_reply: Final = msgspec.msgpack.Decoder(PrewriteUpdatesReply).decode


class _Sender:
    """A client's CURVE key with its permissions.

    Attributes:
        joins: whether the key belongs to a node that is not yet a member of the cluster.
        monitors: whether this node's access records allow the key to monitor, even if the records are unconfirmed.
    """

    __slots__ = ("account", "is_unchecked", "joins", "monitors", "rights", "tag", "title")

    def __init__(
        self, caller: Caller, account: Account, tag: bytes, *, joins: bool, monitors: bool, is_enabled: bool
    ) -> None:
        self.account: Final = account
        self.title: Final = caller.title
        self.rights: Final = caller.rights
        self.tag: Final = tag
        self.joins: Final = joins
        self.monitors: Final = monitors
        self.is_unchecked: Final = caller.rights.admin and not is_enabled


class Guard:
    """The access checks of one router. Times are monotonic milliseconds."""

    def __init__(self, limits: RouterSection, dispatcher: Dispatcher, gate: Gate) -> None:
        self._limits: Final = limits
        self._dispatcher: Final = dispatcher
        self._gate: Final = gate
        self._tag_bytes: Final = CALLER_TAG_BYTES if gate.names_senders else 0
        self._refusals: Final = RefusalLog(limits.auth_log_ms)
        self.quotas: Final = Quotas()
        self.journal: Final = Journal()

        self._callers = Callers(AccessPolicy())
        self._freshness = Freshness.UNCONFIRMED if gate.names_senders else Freshness.CURRENT
        self._has_records = False
        self._now_s = 0
        self._by_key: Final[dict[str, _Sender]] = {}
        self._by_tag: Final[dict[bytes, _Sender]] = {}
        self._last_logged: tuple[object, int] = None, 0
        self.is_active = gate.names_senders
        """Whether messages must pass the guard. A node without CURVE needs it only if the policy is enabled."""
        gate.set_users((), is_complete=self._freshness is Freshness.CURRENT)

    def follow(self, routing: Routing) -> None:
        """Use the users, roles and their usage in a new routing."""
        self._follow_policy(routing)
        self.quotas.set_usage(routing.usage, (routing.store_id, self._dispatcher.index))

    def _follow_policy(self, routing: Routing) -> None:
        self._has_records = True
        if routing.freshness is Freshness.UNCONFIRMED and self._freshness is not Freshness.UNCONFIRMED:
            # Keep the current policy, because a restarted manifest may begin with older records than it has sent
            # before.
            return
        if routing.records.revision == self._callers.policy.revision and routing.freshness is self._freshness:
            return
        policy = policy_of(routing.records)
        self._callers = Callers(policy)
        self._freshness = routing.freshness
        self.quotas.set_policy(policy)
        self.is_active = self._gate.names_senders or policy.enabled
        if policy.enabled and not self._gate.names_senders:
            self.journal.add(ACCESS_WITHOUT_KEYS)
        keys = (key for user in policy.users if policy.enabled for key in user.keys)
        self._gate.set_users(keys, is_complete=self._freshness is Freshness.CURRENT)

    def forget_keys(self, now_s: int) -> None:
        """Drop the cached permissions of all keys, because allow lists have changed or keys may have expired.

        `now_s` is the time on the wall clock.
        """
        self._now_s = now_s
        self._by_key.clear()
        self._by_tag.clear()

    def _sender(self, key: str) -> _Sender:
        standing = self._gate.standing(key, self._now_s) if key else Standing.CLIENT
        is_node = standing is Standing.NODE
        caller = self._callers.of(key, is_node=is_node)
        monitors = self._has_records and caller.rights.monitor and standing is not Standing.REFUSED
        if not is_node and self._freshness is not Freshness.CURRENT:
            caller = Caller(caller.title, NO_RIGHTS)
        elif standing is Standing.REFUSED:
            caller = Caller(f"key {key} (withdrawn)", NO_RIGHTS)
        elif standing is Standing.JOINING and caller.rights.is_empty:
            caller = Caller(f"node key {key} (no member)", MONITORING)
        tag = caller_tag(key, is_node=is_node)
        is_enabled = self._callers.policy.enabled
        account = self.quotas.account(caller)
        joins = standing is Standing.JOINING
        sender = _Sender(caller, account, tag, joins=joins, monitors=monitors, is_enabled=is_enabled)
        self._by_key[key] = self._by_tag[sender.tag] = sender
        return sender

    # ---- requests ---------------------------------------------------------------------------------------------------

    def from_client(self, identity: bytes, key: str, message: bytes, now_ms: int) -> None:
        """Give the allowed frames of a message to the dispatcher, and refuse the other frames.

        `key` is the CURVE key of the connection, or "" without CURVE.
        """
        sender = self._by_key.get(key) or self._sender(key)
        client = sender.tag + identity
        if sender.is_unchecked:
            self._dispatcher.from_client(client, message)
            return
        # `passed` collects the frames to forward that lie before the offset `kept_from`. Usually no frame is refused or
        # changed, so `passed` stays empty.
        passed: list[bytes] = []
        at = kept_from = frames = 0
        size = len(message)
        sender.account.load.received_bytes += size
        while size - at >= HEADER_BYTES:
            prefix, kind, trace, body_bytes, deadline_ms, request_id, region_id = _REQUEST_FIELDS(message, at)
            end = at + HEADER_BYTES + body_bytes
            if prefix != PREFIX or end > size:
                break  # the dispatcher stops here too, and names the fault
            frames += 1
            refusal: errors.ErrorDetail | None
            if frames > self._limits.message_frames_max:
                refusal = errors.LimitExceeded("message_frames_max", frames - 1, frames)
                end = size
            else:
                body = message[at + HEADER_BYTES : end]
                drains = deadline_ms & DRAINS != 0
                refusal = self._refusal(sender, kind, trace, request_id, region_id, body, now_ms, drains=drains)
            if refusal is not None:
                self._dispatcher.answer(client, encode(_ERROR, request_id, region_id, encode_body(refusal)))
                passed.append(message[kept_from:at])
                kept_from = end
            elif kind == _RESERVE:
                passed += (message[kept_from:at], self._reservation(sender, client, message[at:end]))
                kept_from = end
            elif kind in _MARKS or kind == _AWAIT_CHANGE:
                passed += (message[kept_from:at], _changed_header(message, at))
                kept_from = at + HEADER_BYTES
            at = end
        if kept_from and not (message := b"".join((*passed, message[kept_from:]))):
            return
        self._dispatcher.from_client(client, message)

    def from_client_in_parts(self, identity: bytes, key: str) -> None:
        """See Dispatcher.from_client_in_parts."""
        self._dispatcher.from_client_in_parts((self._by_key.get(key) or self._sender(key)).tag + identity)

    def _refusal(
        self,
        sender: _Sender,
        kind: int,
        trace: int,
        request_id: int,
        region_id: int,
        body: bytes,
        now_ms: int,
        *,
        drains: bool,
    ) -> errors.ErrorDetail | None:
        """The reply to a request that must not pass, or None."""
        rule = RULES.get(kind)
        if rule is None:
            if kind in _UNCHECKED:
                return None
            if kind not in _NAMES or not FROM_CLIENTS[kind]:
                return errors.UnknownKind(kind)
            rule = ADMIN
        try:
            request = rule.decode(body)
        except DECODE_ERRORS as error:
            self._dispatcher.counters.malformed += 1
            return errors.MalformedFrame(str(error))
        lacking = rule.check(sender.rights, request)
        if not lacking:
            if request_id >> _MARK_SHIFT and kind in _MARKS:
                return errors.InvalidArgument("request_id", f"{request_id} has more than {_MARK_SHIFT} bits")
            if sender.rights.admin:
                self._log_change(sender, kind, region_id, request, now_ms)
            refusal = sender.account.admit(kind, request, len(body), trace, now_ms, drains=drains)
            if refusal is None:
                return None
            if isinstance(refusal, errors.InvalidArgument):
                self._note_refusal(sender, kind, f"{sender.title}: {refusal.reason}", now_ms)
            else:
                sender.account.load.throttled += 1
            return refusal
        if self._freshness is not Freshness.CURRENT:
            return None if sender.monitors and is_diagnosis(kind, self._freshness) else RIGHTS_UNKNOWN
        if rule is JOINING and sender.joins:
            return None
        return self._denial(sender, kind, request, lacking, now_ms)

    def _reservation(self, sender: _Sender, client: bytes, frame: bytes) -> bytes:
        """Return the frame to forward for an allowed reservation, with only the keys that the sender may reserve.

        If no key is left, this method answers the client itself and returns b"".
        """
        _magic, _version, kind, trace, _body_bytes, deadline_ms, request_id, region_id = HEADER.unpack_from(frame)
        request = decode_reserve(frame[HEADER_BYTES:])
        part = reservable_part(sender.rights, request)
        if request.keys and not part.keys:  # a worker would treat a reservation without keys as a release
            self._dispatcher.answer(client, encode(Kind.OK, request_id, region_id, encode_body(ReserveReply(True))))
            return b""
        body = encode_body(part)
        marked_id = request_id | _RESERVE_MARK << _MARK_SHIFT
        return HEADER.pack(MAGIC, VERSION, kind, trace, len(body), deadline_ms, marked_id, region_id) + body

    def _denial(self, sender: _Sender, kind: int, request: object, lacking: str, now_ms: int) -> errors.ErrorDetail:
        """Return the error for a denied request, and count and log the denial.

        A status check of a transaction whose primary key the user may read is not counted, because clients send such
        checks automatically.
        """
        readable = sender.rights.read
        reason = f"{sender.title} may not {lacking}"
        if isinstance(request, CheckTxnStatusRequest) and readable.has(request.primary):
            return errors.TxnNotFound(request.primary, request.lock_ts, withheld=True)
        self._dispatcher.counters.denied += 1
        self._note_refusal(sender, kind, reason, now_ms)
        return denial(reason)

    def _note_refusal(self, sender: _Sender, kind: int, reason: str, now_ms: int) -> None:
        sender.account.load.refused += 1
        passed_over = self._refusals.note(f"{sender.title} {kind}", now_ms)
        if passed_over is not None:
            more = f" ({passed_over} more since the last line)" if passed_over else ""
            self.journal.add(REQUEST_REFUSED, request=_NAMES[kind], cause=reason, repeats=more)

    def _log_change(self, sender: _Sender, kind: int, region_id: int, request: object, now_ms: int) -> None:
        """Log an allowed request if only administrators may send it."""
        rule = RULES.get(kind, ADMIN)
        if rule is ADMIN_READ or kind == Kind.CHANGE_ACCESS:
            return  # manifests log changes of the policy, without their secrets
        if rule.check(_ALL_BUT_ADMIN, request):
            has_secret = rule is JOINING  # a request to join contains the secret nonce of a store
            content = "" if has_secret else f": {_fields_text(rule, request)}"
            fields = {"by": sender.title, "request": _NAMES[kind], "region": region_id, "arguments": content}
            if fields != self._last_logged[0] or now_ms - self._last_logged[1] >= REPEATED_MS:
                self.journal.add(ADMIN_REQUEST, **fields)
            self._last_logged = fields, now_ms

    # ---- replies ----------------------------------------------------------------------------------------------------

    def to_client(self, client: bytes, message: bytes) -> tuple[bytes, bytes]:
        """Prepare the dispatcher's replies for sending.

        Returns the identity of the connection without the key tag, and the replies without the keys that the user must
        not see.
        """
        tag = client[: self._tag_bytes]
        identity = client[self._tag_bytes :]
        sender = self._by_tag.get(tag) or self._sender(parse_caller_tag(tag)[0])
        if sender.is_unchecked:
            return identity, message
        shown: list[bytes] = []
        at = kept_from = 0
        size = len(message)
        sender.account.load.sent_bytes += size
        while at < size:
            kind, body_bytes, request_id = _REPLY_FIELDS(message, at)
            end = at + HEADER_BYTES + body_bytes
            if kind == _ERROR or request_id >= _MARKED_FROM:
                shown += (message[kept_from:at], self._shown_reply(message[at:end], sender.rights))
                kept_from = end
            at = end
        return identity, b"".join((*shown, message[kept_from:])) if kept_from else message

    def _shown_reply(self, frame: bytes, rights: Rights) -> bytes:
        _prefix, kind, _body_bytes, request_id, region_id = FIELDS.unpack_from(frame)
        body = frame[HEADER_BYTES:]
        mark = request_id >> _MARK_SHIFT
        if request_id >= _MARKED_FROM:
            request_id -= mark << _MARK_SHIFT
        try:
            if kind == _ERROR:
                body = encode_body(self._shown_error(errors.decode_error(body), rights, region_id))
            elif mark == _PREWRITE_MARK:
                prewrite = _decode_prewrite_reply(body)
                if prewrite.errors:
                    shown = tuple(self._shown_error(error, rights, region_id) for error in prewrite.errors)
                    body = encode_body(msgspec.structs.replace(prewrite, errors=shown))
            elif (reserve := decode_reserve_reply(body)).lock is not None:
                lock = self._shown_error(reserve.lock, rights, region_id)
                body = encode_body(msgspec.structs.replace(reserve, lock=lock))
        except DECODE_ERRORS:  # the client itself has set the bits of the request id that _MARKS uses
            kind, body = _ERROR, encode_body(errors.InvalidArgument("request_id", "the id is reserved"))
        return encode(kind, request_id, region_id, body)

    def _shown_error(self, detail: errors.ErrorDetail, rights: Rights, region_id: int) -> errors.ErrorDetail:
        if isinstance(detail, errors.EpochNotMatch):
            regions = (shown_region(region, rights.read) for region in detail.regions)
            return errors.EpochNotMatch(detail.region_id, tuple(region for region in regions if region is not None))
        if isinstance(detail, errors.KeyIsLocked):
            if needs_leader(detail, rights):
                self._dispatcher.tell_worker(region_id, encode(Kind.LOCK_MET, 0, region_id))
            return shown_lock(detail, rights)
        return detail


def _changed_header(message: bytes, at: int) -> bytes:
    """Rewrite the header of an allowed request: limit the deadline of a wait for a change, or else write a mark into
    the request id (see _MARKS).
    """
    _magic, _version, kind, trace, body_bytes, deadline_ms, request_id, region_id = HEADER.unpack_from(message, at)
    if kind == _AWAIT_CHANGE:
        deadline_ms = min(deadline_ms, WAIT_MS_MAX)
    else:
        request_id |= _MARKS[kind] << _MARK_SHIFT
    return HEADER.pack(MAGIC, VERSION, kind, trace, body_bytes, deadline_ms, request_id, region_id)


def _fields_text(rule: Rule, request: object) -> str:
    """A request or its encoded body as one line."""
    with suppress(*DECODE_ERRORS):
        request = msgspec.msgpack.decode(request, type=rule.logged) if isinstance(request, bytes) else request
    return repr(request)[:LOGGED_CHARS_MAX]
