"""Checks received messages. A refused message changes nothing, so the core can rely on the messages that it gets.

An outdated message is not an error. core.py handles outdated messages.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from msgspec import DecodeError

from nokv.proto.ids import PeerId
from nokv.proto.raft import NUMBER_MAX, EntryType, Message, MessageType, decode_conf_change
from nokv.raft.errors import StepLocalMessage, StepMalformed, StepPeerNotFound
from nokv.raft.peers.confchange import is_possible
from nokv.raft.roles import Role

if TYPE_CHECKING:
    from nokv.raft.core import Raft

LOCAL_APPEND_THREAD: Final = PeerId((1 << 64) - 1)
"""The local thread that receives STORAGE_APPEND messages and responds to them."""
LOCAL_APPLY_THREAD: Final = PeerId((1 << 64) - 2)
"""The local thread that receives STORAGE_APPLY messages and responds to them."""
LOCAL_THREADS: Final = (LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD)

TERM_LEAD_MAX: Final = 1 << 32
"""Maximum difference between the term of a message and the term of this node. A correct message never exceeds it,
because no peer misses 2**32 elections. Without the limit, one faulty message could raise a node's term to nearly
NUMBER_MAX. That node could not campaign any more, and other nodes could not decode its messages.
"""
SNAPSHOT_INDEX_MAX: Final = NUMBER_MAX >> 1
"""Highest last index of a snapshot. The limit leaves enough indexes for the entries after the snapshot."""

_T = MessageType
LOCAL_TYPES: Final = frozenset(
    {
        _T.HUP,
        _T.BEAT,
        _T.UNREACHABLE,
        _T.SNAP_STATUS,
        _T.CHECK_QUORUM,
        _T.STORAGE_APPEND,
        _T.STORAGE_APPEND_RESP,
        _T.STORAGE_APPLY,
        _T.STORAGE_APPLY_RESP,
    }
)
"""Message types that are never sent between peers."""
RESPONSE_TYPES: Final = frozenset({_T.APP_RESP, _T.VOTE_RESP, _T.HEARTBEAT_RESP, _T.PRE_VOTE_RESP})
"""Message types that are accepted only from members of the configuration."""
TERMLESS_TYPES: Final = frozenset({_T.PROP, _T.READ_INDEX})
"""Message types without a term: forwarded requests."""
FROM_SELF_TYPES: Final = frozenset(
    {_T.APP_RESP, _T.VOTE_RESP, _T.PRE_VOTE_RESP, _T.PROP, _T.READ_INDEX, _T.TRANSFER_LEADER}
)
"""Message types that a node may get from itself: its own votes and acknowledgements after they are durable, and its own
requests if a peer has forwarded them back.
"""
AFTER_APPEND_TYPES: Final = frozenset({_T.APP_RESP, _T.VOTE_RESP, _T.PRE_VOTE_RESP})
"""Votes and acknowledgements, which are sent only when the data that they confirm is durable. The owner must also hold
back a VOTE request until the candidate's own vote is durable. VOTE is not in this set, because the test cases of
etcd/raft expect it to be sent as an ordinary message.
"""


def check_storage_response(raft: Raft, message: Message) -> None:
    """Check the response of a local thread.

    Raises:
        StepError: the response is malformed or did not come from a local thread.
    """
    kind = message.type
    if kind is not _T.STORAGE_APPEND_RESP and kind is not _T.STORAGE_APPLY_RESP:
        raise StepLocalMessage
    entries = message.entries
    snapshot = message.snapshot
    log = raft.log
    if message.term > raft.term:
        raise StepMalformed(f"the storage response has term {message.term}, above the current term {raft.term}")
    if entries and entries[-1].index > log.applying:
        raise StepMalformed(f"applied up to {entries[-1].index}, but {log.applying} was handed out last")
    if snapshot is not None and snapshot.metadata.index > log.committed:
        raise StepMalformed(f"snapshot {snapshot.metadata.index} was stored, but {log.committed} is committed")


def check(raft: Raft, message: Message) -> None:
    """Check a message of a peer, or a vote or acknowledgement that this node has sent to itself.

    Raises:
        StepError: the message is invalid.
    """
    kind = message.type
    sender = message.sender
    term = message.term
    if kind in LOCAL_TYPES:
        raise StepLocalMessage
    if kind in RESPONSE_TYPES and sender not in raft.tracker.progress:
        raise StepPeerNotFound
    if not (0 < sender <= NUMBER_MAX and 0 <= term <= NUMBER_MAX and 0 <= message.index <= NUMBER_MAX):
        raise StepMalformed(f"sender {sender}, term {term} or index {message.index} is out of range")
    if not (message.commit >= 0 and 0 <= message.log_term <= NUMBER_MAX and 0 <= message.reject_hint <= NUMBER_MAX):
        raise StepMalformed(
            f"commit {message.commit}, log_term {message.log_term} or reject_hint {message.reject_hint} is out of range"
        )
    if sender == raft.id and (kind not in FROM_SELF_TYPES or message.reject):
        raise StepMalformed(f"the {kind.name} message names this node as its sender")
    if term > raft.term + TERM_LEAD_MAX:
        raise StepMalformed(f"term {term} is more than {TERM_LEAD_MAX} ahead of the current term {raft.term}")
    if (term == 0) != (kind in TERMLESS_TYPES):
        raise StepMalformed(f"term {term} is invalid in a {kind.name} message")
    details = _DETAILS.get(kind)
    if details is not None and (term >= raft.term or term == 0):
        details(raft, message)


def _check_append(raft: Raft, message: Message) -> None:
    _check_no_rival(raft, message)
    term = message.log_term
    index: int = message.index
    for entry in message.entries:
        index += 1
        if entry.index != index or entry.term < term or entry.term == 0:
            raise StepMalformed(f"entry {entry.index} of term {entry.term} follows entry {index - 1} of term {term}")
        term = entry.term
    if index > NUMBER_MAX or term > message.term:
        raise StepMalformed(f"entry {index} of term {term} is out of range for a message of term {message.term}")


def _check_heartbeat(raft: Raft, message: Message) -> None:
    _check_no_rival(raft, message)
    if message.commit >= NUMBER_MAX:
        raise StepMalformed(f"commit {message.commit} is out of range")


def _check_snapshot(raft: Raft, message: Message) -> None:
    _check_no_rival(raft, message)
    snapshot = message.snapshot
    if snapshot is None or not 0 < snapshot.metadata.index <= SNAPSHOT_INDEX_MAX:
        raise StepMalformed("the SNAP message has no snapshot, or the snapshot's index is out of range")
    if not 0 < snapshot.metadata.term <= message.term:
        raise StepMalformed(f"snapshot term {snapshot.metadata.term} is outside 1 to {message.term}")
    if not is_possible(snapshot.metadata.conf_state):
        raise StepMalformed("the snapshot has an invalid configuration")


def _check_no_rival(raft: Raft, message: Message) -> None:
    if message.term == raft.term and raft.role is Role.LEADER:
        raise StepMalformed(f"{message.sender:x} claims to lead term {raft.term}, which this node leads")


def _check_append_response(raft: Raft, message: Message) -> None:
    if not message.reject and raft.role is Role.LEADER and message.term == raft.term:
        last = raft.log.last_index()
        if message.index > last:
            raise StepMalformed(f"entry {message.index} is acknowledged, but the log ends at {last}")


def _check_proposal(_raft: Raft, message: Message) -> None:
    if not message.entries:
        raise StepMalformed("the proposal has no entries")
    for entry in message.entries:
        if entry.type is not EntryType.NORMAL:
            try:
                decode_conf_change(entry.type, entry.data)
            except DecodeError as error:
                raise StepMalformed("the proposed configuration change cannot be decoded") from error


def _check_read(_raft: Raft, message: Message) -> None:
    if len(message.entries) != 1 or not message.entries[0].data:
        raise StepMalformed("the ReadIndex message has no context, or more than one")


_DETAILS: Final[dict[MessageType, Callable[[Raft, Message], None]]] = {
    _T.APP: _check_append,
    _T.HEARTBEAT: _check_heartbeat,
    _T.SNAP: _check_snapshot,
    _T.APP_RESP: _check_append_response,
    _T.PROP: _check_proposal,
    _T.READ_INDEX: _check_read,
    _T.READ_INDEX_RESP: _check_read,
}
