"""Describes requests for changes of regions, and their refusals, for the log."""

from collections.abc import Iterable, Sequence
from typing import Final

from nokv.proto import errors
from nokv.proto.region import ROLE_WORDS, Region, printable
from nokv.proto.replication.region_changes import ChangeRefusalReason, PeerChange, PeerChangeKind
from nokv.workers.region_changes.scheduler_steps import STEP_ADDRESS, STEP_MARK

_CHANGES: Final = {
    PeerChangeKind.ADD_LEARNER: "add a learner on",
    PeerChangeKind.PROMOTE: "promote the learner on",
    PeerChangeKind.REMOVE: "remove the replica on",
    PeerChangeKind.DEMOTE: "demote the voter on",
}
_TEXT_CHARACTERS_MAX: Final = 500
"""Longest description of a request, which may be invalid and of any size."""


def is_from_scheduler(address: bytes) -> bool:
    """Whether a scheduler has sent the request with this reply address."""
    return address[:1] == STEP_MARK and len(address) == STEP_ADDRESS.size


def request_cause(address: bytes) -> str:
    """Who has sent a request with this reply address."""
    if is_from_scheduler(address):
        return f"a scheduler on node {STEP_ADDRESS.unpack(address)[1]} has asked"
    return "a client has asked"


def is_usual_wait(refusal: errors.ErrorDetail) -> bool:
    """Whether every move of a replica gets this refusal: a scheduler asks for the promotion while the copy still runs,
    and for the removal of a leader before its transfer."""
    usual = ChangeRefusalReason.NOT_CAUGHT_UP, ChangeRefusalReason.LEADER
    return isinstance(refusal, errors.ChangeRefused) and refusal.code in usual


def is_redirect(refusal: errors.ErrorDetail) -> bool:
    """Whether a refusal on arrival only corrects the sender's route, and so is no failed attempt."""
    return isinstance(refusal, errors.NotLeader | errors.EpochNotMatch)


def refusal_cause(refusal: errors.ErrorDetail) -> str:
    """A refusal in words."""
    if isinstance(refusal, errors.NotLeader):
        return "the replica is no longer the leader"
    if isinstance(refusal, errors.EpochNotMatch):
        return "another split, merge, move or change of members came first"
    if isinstance(refusal, errors.OutcomeUnknown):
        return "it was not committed before the deadline or a change of the leader, and may still take effect"
    if isinstance(refusal, errors.DeadlineExceeded):
        waiting = "the control plane has allocated no ids" if refusal.where == "ids" else refusal.where
        return f"the deadline has passed ({waiting})" if waiting else "the deadline has passed"
    return getattr(refusal, "reason", "") or type(refusal).__name__


def describe_keys(keys: Sequence[bytes]) -> str:
    """The first split key, and the number of further keys."""
    first = shortened(printable(keys[0])) if keys else "no key"
    return f"{first} and {len(keys) - 1} more" if len(keys) > 1 else first


def describe_changes(changes: Iterable[PeerChange], noun: str = "node") -> str:
    """A change of members, such as "add a learner on node 4"."""
    steps = " and ".join(f"{_CHANGES[change.kind]} {noun} {change.store_id}" for change in changes)
    return shortened(steps) or "leave the joint configuration"


def describe_members(region: Region) -> str:
    """The nodes of a region, such as "1, 2, 4(learner)"."""
    return ", ".join(f"{peer.store_id}{ROLE_WORDS[peer.role]}" for peer in region.peers)


def shortened(text: str) -> str:
    """Cut a text so that it fits into a line of the log."""
    return text if len(text) <= _TEXT_CHARACTERS_MAX else text[:_TEXT_CHARACTERS_MAX] + "..."
