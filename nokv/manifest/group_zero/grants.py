"""Serves region leaders that need something from group 0's leader: a timestamp, or ids for new regions and replicas.

A region leader in a worker does not know who leads group 0. It asks the manifest process of its own node, which answers
if its replica leads, and forwards the request otherwise. The answer goes directly to the region that asked.

If no answer comes, because a connection is broken for example, the region leader asks the manifest of another store.
That manifest *relays* the request: it replaces the requester's address with its own, and forwards the answer when it
arrives. Questions about transactions (PEER_TXN_STATUS) are relayed in the same way.

- Region leaders are served like clients: a timestamp is issued as a read under group 0's lease, and ids are allocated
  by a log entry. A stamped write (see `nokv.control`) waits until its region leader has a timestamp. To keep this
  wait short, a leader of group 0 that has its lease replies without queuing the read (`./run bench --compare etcd`,
  puts of blocking clients).
- A request is relayed only once, so it cannot loop. Relayed frames have the request id RELAYED.
- This module never retries, because the region leaders repeat their requests.
"""

from collections.abc import Callable
from struct import Struct as Layout
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from nokv.proto import control
from nokv.proto.frame import Frame, Kind, encode, encode_body, split
from nokv.proto.ids import GROUP_ZERO, Incarnation, RegionId, StoreId, Term
from nokv.proto.replication import region_changes
from nokv.proto.replication.link import TO_OWN_STORE
from nokv.workers.base.effects import Effects
from nokv.workers.replica.proposals import Waiter
from nokv.workers.replica.reads import PendingRead
from nokv.workers.replica.replica import Replica
from nokv.workers.timestamps.write_timestamps import NO_TERM

RELAYED: Final = 1
"""Request id of frames that a manifest has forwarded for another store."""
WAITING_MAX: Final = 4096
"""Maximum number of relayed requests that wait for an answer. The oldest are forgotten first."""
ANSWERS: Final = frozenset({Kind.PEER_TSO_GRANT, Kind.PEER_IDS_GRANT, Kind.PEER_TXN_STATUS_REPLY})
"""Frames that answer a relayed request."""

GRANT_ADDRESS: Final = Layout(">cQQQQ")
"""The replica replies only to client addresses, so a waiting region leader gets a made-up address with this layout. The
fields are TIMESTAMP or IDS, store, region, term, version. These fields are followed by the link address to which the
answer goes if the region leader is on this node."""
TIMESTAMP: Final = b"L"
IDS: Final = b"I"
GRANT_TIMEOUT_MS: Final = 2000
"""How long a request waits here. The region leader repeats it every few ticks."""
ANNOUNCEMENTS: Final = 32
LISTENERS_MAX: Final = 4
"""A worker may have to confirm that the oracle has issued the timestamp of a read. After a worker of another node has
asked for such a confirmation, the oracle tells it the next ANNOUNCEMENTS timestamps that clients get. Reads at these
timestamps then need no confirmation. Only the last LISTENERS_MAX workers that have asked are told, which bounds the
oracle's work."""

_peer_tso: Final = msgspec.msgpack.Decoder(control.PeerTsoRequest)
_tso_grant: Final = msgspec.msgpack.Decoder(control.PeerTsoGrant)
_txn_status: Final = msgspec.msgpack.Decoder(control.PeerTxnStatusReply)

GrantRequest = control.PeerTsoRequest | region_changes.PeerIdsRequest


class Grants:
    """Answers or forwards requests for timestamps and ids. Times are monotonic milliseconds."""

    def __init__(
        self,
        store_id: StoreId,
        replica: Replica,
        touch: Callable[[Replica], None],
        propose: Callable[[list[control.ControlCommand], Waiter], None],
        relays: Relays,
        clock_ms: Callable[[], int],
        note_request: Callable[[StoreId, int], None],
    ) -> None:
        """`touch` is ReplicaHost.touch. `propose` proposes commands as soon as the log accepts them. `note_request` is
        SchedulerDriver.note_timestamp_request."""
        self._store_id: Final = store_id
        self._replica: Final = replica
        self._touch: Final = touch
        self._propose: Final = propose
        self._relays: Final = relays
        self._clock_ms: Final = clock_ms
        self._note_request: Final = note_request
        self._next_id = 0
        self._listeners: Final[dict[tuple[StoreId, RegionId], int]] = {}
        """How many more timestamps each listening worker is told. The key identifies the worker by its store and by one
        of its regions."""

    def request(self, frame: Frame, effects: Effects, now_ms: int, local: bytes = TO_OWN_STORE) -> None:
        """Handle a PEER_TSO or PEER_IDS frame: answer it if this replica leads, else forward it.

        If the request comes from a worker of this node, the answer goes to the link address `local`.

        Raises:
            one of DECODE_ERRORS: the body does not fit the kind of the frame.
        """
        is_tso = frame.kind == Kind.PEER_TSO
        request = _peer_tso.decode(frame.body) if is_tso else region_changes.decode_ids_request(frame.body)
        if self._replica.leads:
            self._serve(request, local, effects, now_ms)
            return
        leader = self._replica.not_leader().leader_store
        if leader and leader != self._store_id and frame.request_id != RELAYED:
            is_own = request.store_id == self._store_id
            body = encode_body(request if is_own else self._relays.relay(request))
            effects.to_store(leader, encode(frame.kind, 0 if is_own else RELAYED, GROUP_ZERO, body))

    def _serve(self, request: GrantRequest, local: bytes, effects: Effects, now_ms: int) -> None:
        """Pass the request to the replica as if a client had sent it. `send` finds the reply by its address."""
        replica = self._replica
        until_ms = now_ms + GRANT_TIMEOUT_MS
        self._next_id += 1
        if isinstance(request, control.PeerTsoRequest):
            if request.term == NO_TERM:
                self._note_request(request.store_id, now_ms)
            elif request.term == control.CONFIRMATION_TERM and request.store_id != self._store_id:
                self._listeners[request.store_id, request.region_id] = ANNOUNCEMENTS
                if len(self._listeners) > LISTENERS_MAX:
                    del self._listeners[next(iter(self._listeners))]
            wanted = control.TsoRequest(max(1, request.count))
            reply = replica.read_at_once(wanted, now_ms, self._clock_ms)
            if isinstance(reply, control.TsoReply):
                grant = self._tso_grant(reply, request.region_id, request.term, request.version)
                self._send_to(request.store_id, local, grant, effects)
                return
            address = GRANT_ADDRESS.pack(TIMESTAMP, request.store_id, request.region_id, request.term, request.version)
            read = PendingRead(address + local, self._next_id, Kind.TSO, wanted, until_ms)
            if replica.offer_read(read) is None:
                self._touch(replica)
        else:
            address = GRANT_ADDRESS.pack(IDS, request.store_id, request.region_id, request.term, 0) + local
            self._propose([control.AllocIds(request.count)], Waiter(address, self._next_id, until_ms))

    def announce(self, reply: control.TsoReply, effects: Effects) -> None:
        """Tell the listening workers the timestamps that clients get (nokv.workers.timestamps.issued_timestamps)."""
        for (store_id, region_id), left in tuple(self._listeners.items()):
            effects.to_store(store_id, self._tso_grant(reply, region_id, control.CONFIRMATION_TERM, 0))
            if left > 1:
                self._listeners[store_id, region_id] = left - 1
            else:
                del self._listeners[store_id, region_id]

    def send(self, effects: Effects) -> None:
        """Turn the replies for region leaders into frames to their regions."""
        for address in [address for address in effects.replies if address[:1] in (TIMESTAMP, IDS)]:
            kind, store_id, region_id, term, version = GRANT_ADDRESS.unpack_from(address)
            local = address[GRANT_ADDRESS.size :]
            for frame in split(b"".join(effects.replies.pop(address))):
                if frame.kind != Kind.OK:
                    continue
                if kind == IDS:
                    ids = msgspec.msgpack.decode(frame.body, type=control.AllocIdsReply)
                    body = encode_body(region_changes.PeerIdsGrant(ids.first, ids.count, Term(term)))
                    grant = encode(Kind.PEER_IDS_GRANT, 0, region_id, body)
                else:
                    reply = msgspec.msgpack.decode(frame.body, type=control.TsoReply)
                    grant = self._tso_grant(reply, region_id, term, version)
                self._send_to(store_id, local, grant, effects)

    def _tso_grant(self, reply: control.TsoReply, region_id: RegionId, term: Term, version: int) -> bytes:
        grant = control.PeerTsoGrant(reply.first, term, version, reply.count, self._store_id)
        return encode(Kind.PEER_TSO_GRANT, 0, region_id, encode_body(grant))

    def _send_to(self, store_id: StoreId, local: bytes, grant: bytes, effects: Effects) -> None:
        if store_id == self._store_id:
            effects.local.append((local, grant))
        else:
            effects.to_store(store_id, grant)


class _Asker(Struct, frozen=True):
    """The region that sent a request, and the values that it expects in the answer."""

    store_id: StoreId
    region_id: RegionId
    term: Term = Term(0)
    version: int = 0


class Relays:
    """Relayed requests that have no answer yet."""

    def __init__(self, store_id: StoreId, incarnation: Incarnation) -> None:
        """`incarnation` identifies this process, and relay numbers count up from it. So a late answer to an earlier
        process matches no request."""
        self._store_id: Final = store_id
        self._waiting: Final[dict[tuple[Kind, int], tuple[_Asker, ...]]] = {}
        """The relayed requests. The key is the kind of the answer and a number that both request and answer contain."""
        self._next_number = int(incarnation)

    def relay(self, request: GrantRequest) -> GrantRequest:
        """Return the request with this process as its sender. The field `term` is overwritten with a new relay number.
        The answer repeats that field, so `answered` can find the original sender by the number."""
        store_id = request.store_id
        region_id = request.region_id
        self._next_number += 1
        number = Term(self._next_number)
        if isinstance(request, region_changes.PeerIdsRequest):
            self._wait(Kind.PEER_IDS_GRANT, number, _Asker(store_id, region_id, request.term))
            return replace(request, store_id=self._store_id, region_id=GROUP_ZERO, term=number)
        self._wait(Kind.PEER_TSO_GRANT, number, _Asker(store_id, region_id, request.term, request.version))
        return replace(request, store_id=self._store_id, region_id=GROUP_ZERO, term=number, version=0)

    def relay_status(self, request: control.PeerTxnStatusRequest) -> control.PeerTxnStatusRequest:
        """Return the request with this process as its sender. The answer is matched by the transaction's start_ts, so
        the request needs no relay number."""
        self._wait(Kind.PEER_TXN_STATUS_REPLY, request.start_ts, _Asker(request.store_id, request.region_id))
        return replace(request, store_id=self._store_id, region_id=GROUP_ZERO)

    def _wait(self, answer: Kind, number: int, asker: _Asker) -> None:
        known = self._waiting.pop((answer, number), ())
        self._waiting[answer, number] = (*(one for one in known if one != asker), asker)
        if len(self._waiting) > WAITING_MAX:
            del self._waiting[next(iter(self._waiting))]

    def answered(self, frame: Frame) -> list[tuple[StoreId, bytes]]:
        """Handle an answer. Returns the frames for the stores that have asked.

        Raises:
            one of DECODE_ERRORS: the body does not fit the kind of the frame.
        """
        kind = Kind(frame.kind)
        if kind is Kind.PEER_TSO_GRANT:
            grant = _tso_grant.decode(frame.body)
            askers = self._waiting.pop((kind, grant.term), ())
            return [_answer(asker, kind, replace(grant, term=asker.term, version=asker.version)) for asker in askers]
        if kind is Kind.PEER_IDS_GRANT:
            ids = region_changes.decode_ids_grant(frame.body)
            askers = self._waiting.pop((kind, ids.term), ())
            return [_answer(asker, kind, replace(ids, term=asker.term)) for asker in askers]
        reply = _txn_status.decode(frame.body)
        return [_answer(asker, kind, reply) for asker in self._waiting.pop((kind, reply.start_ts), ())]


def _answer(asker: _Asker, kind: Kind, answer: Struct) -> tuple[StoreId, bytes]:
    return asker.store_id, encode(kind, 0, asker.region_id, encode_body(answer))
