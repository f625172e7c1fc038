"""Descriptions of Raft objects in one line, for logs.

The names of types, roles and changes are those of etcd/raft, so that logs can be compared.
"""

from collections.abc import Iterable
from typing import Final

from nokv.proto.ids import PeerId
from nokv.proto.raft import (
    ConfChange,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
    MessageType,
    Transition,
)
from nokv.raft.roles import Role

ROLE_NAMES: Final = {
    Role.FOLLOWER: "StateFollower",
    Role.PRE_CANDIDATE: "StatePreCandidate",
    Role.CANDIDATE: "StateCandidate",
    Role.LEADER: "StateLeader",
}
TYPE_NAMES: Final = {kind: "Msg" + "".join(part.capitalize() for part in kind.name.split("_")) for kind in MessageType}
_CHANGE_NAMES: Final = {
    ConfChangeType.ADD_VOTER: "ConfChangeAddNode",
    ConfChangeType.REMOVE: "ConfChangeRemoveNode",
    ConfChangeType.UPDATE: "ConfChangeUpdateNode",
    ConfChangeType.ADD_LEARNER: "ConfChangeAddLearnerNode",
}
_TRANSITION_NAMES: Final = {
    Transition.AUTO: "ConfChangeTransitionAuto",
    Transition.JOINT_IMPLICIT: "ConfChangeTransitionJointImplicit",
    Transition.JOINT_EXPLICIT: "ConfChangeTransitionJointExplicit",
}
_ESCAPES: Final = {'"': '\\"', "\\": "\\\\", "\a": "\\a", "\b": "\\b", "\f": "\\f", "\n": "\\n", "\r": "\\r"} | {
    "\t": "\\t",
    "\v": "\\v",
}


def describe_bytes(data: bytes) -> str:
    """Bytes as a quoted text, with escapes for bytes that are not printable ASCII."""
    parts = []
    for byte in data:
        char = chr(byte)
        parts.append(_ESCAPES.get(char) or (char if 0x20 <= byte < 0x7F else f"\\x{byte:02x}"))
    return f'"{"".join(parts)}"'


def describe_conf_change(change: ConfChange | ConfChangeV2) -> str:
    """A configuration change as text, with every field that is set."""
    if isinstance(change, ConfChange):
        parts = [f"type:{_CHANGE_NAMES[change.type]} node_id:{change.peer_id}"]
    else:
        parts = [f"transition:{_TRANSITION_NAMES[change.transition]}"]
        parts += [f"changes:{{type:{_CHANGE_NAMES[one.type]} node_id:{one.peer_id}}}" for one in change.changes]
    if change.context:
        parts.append(f"context:{describe_bytes(change.context)}")
    return " ".join(parts)


def describe_conf_state(state: ConfState) -> str:
    """A configuration as text, with all lists, even empty ones."""
    return (
        f"Voters:{_ids(state.voters)} VotersOutgoing:{_ids(state.voters_outgoing)} Learners:{_ids(state.learners)} "
        f"LearnersNext:{_ids(state.learners_next)} AutoLeave:{str(state.auto_leave).lower()}"
    )


def _ids(peers: Iterable[PeerId]) -> str:
    return f"[{' '.join(str(peer) for peer in peers)}]"
