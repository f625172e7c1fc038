"""Raft's entries, messages and Ready as text, for the traces of simulations and for scripts with expected output.
The format is that of etcd/raft, whose published scripts the conformance tests replay."""

from collections.abc import Iterable
from typing import Final

from nokv.proto.ids import PeerId
from nokv.proto.raft import (
    ConfChangeSingle,
    ConfChangeType,
    Entry,
    EntryType,
    HardState,
    Message,
    Snapshot,
    decode_conf_change,
)
from nokv.raft.describe import ROLE_NAMES, TYPE_NAMES, describe_bytes, describe_conf_state
from nokv.raft.ready import Ready, SoftState

_THREADS: Final = {0: "None", (1 << 64) - 1: "AppendThread", (1 << 64) - 2: "ApplyThread"}


_ENTRY_TYPE_NAMES: Final = {
    EntryType.NORMAL: "EntryNormal",
    EntryType.CONF_CHANGE: "EntryConfChange",
    EntryType.CONF_CHANGE_V2: "EntryConfChangeV2",
}


_CHANGE_LETTERS: Final = {
    ConfChangeType.ADD_VOTER: "v",
    ConfChangeType.REMOVE: "r",
    ConfChangeType.UPDATE: "u",
    ConfChangeType.ADD_LEARNER: "l",
}


def describe_target(peer: PeerId) -> str:
    """A peer's id, the name of a local thread, or a text for "no peer"."""
    return _THREADS.get(peer) or f"{peer:x}"


def describe_changes(changes: Iterable[ConfChangeSingle]) -> str:
    """Several changes as text, such as `v1 l2 r3 u4`."""
    return " ".join(f"{_CHANGE_LETTERS[change.type]}{change.peer_id}" for change in changes)


def describe_entry(entry: Entry) -> str:
    """An entry as text, such as `1/3 EntryNormal "foo"`."""
    if entry.type is EntryType.NORMAL:
        content = describe_bytes(entry.data)
    else:
        content = describe_changes(decode_conf_change(entry.type, entry.data).as_v2().changes)
    return f"{entry.term}/{entry.index} {_ENTRY_TYPE_NAMES[entry.type]} {content}".rstrip(" ")


def describe_snapshot(snapshot: Snapshot) -> str:
    """The last entry of the snapshot and the members at that time."""
    metadata = snapshot.metadata
    return f"Index:{metadata.index} Term:{metadata.term} ConfState:{describe_conf_state(metadata.conf_state)}"


def describe_hard_state(state: HardState) -> str:
    """The hard state as text, such as `Term:1 Vote:1 Commit:3`."""
    vote = f" Vote:{state.vote}" if state.vote else ""
    return f"Term:{state.term}{vote} Commit:{state.commit}"


def describe_soft_state(state: SoftState) -> str:
    """The soft state as text, such as `Lead:1 State:StateFollower`."""
    return f"Lead:{state.lead} State:{ROLE_NAMES[state.role]}"


def describe_message(message: Message, indent: str = "") -> str:
    """A message as one line of text. Several entries, a snapshot or responses lead to further lines."""
    parts = [
        f"{indent}{describe_target(message.sender)}->{describe_target(message.to)} {TYPE_NAMES[message.type]} "
        f"Term:{message.term} Log:{message.log_term}/{message.index}"
    ]
    if message.reject:
        parts.append(f" Rejected (Hint: {message.reject_hint})")
    if message.commit:
        parts.append(f" Commit:{message.commit}")
    if message.vote:
        parts.append(f" Vote:{message.vote}")
    if len(message.entries) == 1:
        parts.append(f" Entries:[{describe_entry(message.entries[0])}]")
    elif message.entries:
        lines = "".join(f"\n{indent}  {describe_entry(entry)}" for entry in message.entries)
        parts.append(f" Entries:[{lines}\n{indent}]")
    if message.snapshot is not None and message.snapshot.metadata.index:
        parts.append(f"\n{indent}  Snapshot: {describe_snapshot(message.snapshot)}")
    if message.responses:
        lines = "".join(f"\n{describe_message(response, indent + '  ')}" for response in message.responses)
        parts.append(f" Responses:[{lines}\n{indent}]")
    return "".join(parts)


def describe_ready(ready: Ready) -> str:
    """A Ready as text, with one line for each kind of work."""
    lines: list[str] = []
    if ready.soft_state is not None:
        lines.append(describe_soft_state(ready.soft_state))
    if ready.hard_state is not None:
        lines.append(f"HardState {describe_hard_state(ready.hard_state)}")
    if ready.read_states:
        reads = " ".join(f"{{{state.index} {describe_bytes(state.context)}}}" for state in ready.read_states)
        lines.append(f"ReadStates [{reads}]")
    if ready.entries:
        lines += ["Entries:", *map(describe_entry, ready.entries)]
    if ready.snapshot is not None:
        lines.append(f"Snapshot {describe_snapshot(ready.snapshot)}")
    if ready.committed_entries:
        lines += ["CommittedEntries:", *map(describe_entry, ready.committed_entries)]
    if ready.messages:
        lines += ["Messages:", *map(describe_message, ready.messages)]
    if not lines:
        return "<empty Ready>"
    return "\n".join([f"Ready MustSync={str(ready.must_sync).lower()}:", *lines])
