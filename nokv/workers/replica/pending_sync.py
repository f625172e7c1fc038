"""PendingSync writes a replica's records to the log, and holds back its messages until these records are durable.

Votes, acknowledgements and a leader's own share of a quorum promise that data is on disk. If a vote or an
acknowledgement were sent before the sync, a crash could break the promise. Vote requests wait too: a candidate must
remember that it campaigned in this term.

- After its records are flushed, a message is assigned the log's position. The message is sent when the log is synced up
  to that position.
- Messages are sent in the order in which Raft created them.
"""

from typing import Final

from nokv.proto.ids import LogIndex, PeerId
from nokv.proto.raft import EntryType, HardState, Message, SnapshotMetadata
from nokv.storage.raft_log import RaftLog


class PendingSync:
    """Records and messages of one replica. `bool()` of this object is true while a message waits for a sync."""

    def __init__(self, own_id: PeerId, log: RaftLog) -> None:
        self._own_id: Final = own_id
        self._log: Final = log

        self.restoring: SnapshotMetadata | None = None
        """The received snapshot that replaces the replica's state, until its data is installed."""
        self.restore_durable = False
        """Whether the log durably records this snapshot. Until then, the old state must be kept for recovery from a
        crash."""
        self._restore_position = 0

        self._after_restore: list[Message] = []
        self._new: list[Message] = []  # messages whose records are not flushed yet
        self._waiting: list[tuple[int, Message]] = []  # (log position that must be synced, message)
        self._for_others = 0  # number of messages in `_waiting` for other replicas

    def __bool__(self) -> bool:
        return bool(self._waiting or self._new or (self.restoring is not None and not self.restore_durable))

    @property
    def only_own_ack(self) -> bool:
        """Whether all waiting messages are acknowledgements of this replica to itself."""
        return not self._for_others

    def append(self, message: Message) -> bool:
        """Write the entries and the hard state of a STORAGE_APPEND. The messages that Raft has attached in
        `message.responses`, such as votes and acknowledgements, are held back until these records are synced.

        Returns False if only the commit index changed. The commit index need not be durable, because an older commit
        index is correct too. A new commit index is synced together with the next record.
        """
        log = self._log
        urgent = bool(message.entries or message.responses)
        if message.snapshot is not None:
            # The snapshot is stored and durable (receiver.py). The snapshot becomes the replica's state as soon as the
            # log records it. Raft may acknowledge the snapshot, but applies no further entries before its data is
            # installed.
            self.restoring = message.snapshot.metadata
            self.restore_durable = False
            self._restore_position = 0
            log.apply_snapshot(self.restoring)
        entries = message.entries
        commit = message.commit
        commits_new = bool(entries) and commit >= entries[0].index
        if message.term or message.vote or commit:
            known, _conf_state = log.initial_state()
            urgent |= message.term != known.term or message.vote != known.vote
            # A crash may keep only the first of these records. A replica that has an entry must know that preceding
            # membership changes are committed. A replica that did not know this would campaign among the old members.
            # So each committed change is directly followed by a hard state with its index as the commit index.
            below = LogIndex(entries[0].index - 1) if commits_new else commit
            log.set_hard_state(HardState(message.term, message.vote, below))
        if commits_new:
            self._append_committed(message)
        elif entries:
            log.append(entries)
        for response in message.responses:
            (self._new if response.snapshot is None else self._after_restore).append(response)
        return urgent

    def _append_committed(self, message: Message) -> None:
        """Write entries of which some are already committed, and the commit index."""
        log = self._log
        begun = 0
        for end, entry in enumerate(message.entries, start=1):
            if entry.type is not EntryType.NORMAL and entry.index <= message.commit:
                log.append(message.entries[begun:end])
                log.set_hard_state(HardState(message.term, message.vote, entry.index))
                begun = end
        log.append(message.entries[begun:])
        log.set_hard_state(HardState(message.term, message.vote, message.commit))

    def send_after_sync(self, message: Message) -> None:
        """Hold back a message until all records that were written so far are durable."""
        self._new.append(message)

    def end_restore(self) -> list[Message]:
        """Finish the installation of a snapshot. Returns the responses for Raft."""
        responses = self._after_restore
        self._after_restore = []
        self.restoring = None
        return responses

    def flushed(self, position: int) -> None:
        """Record that all records so far were flushed. The flushed records are durable once the log is synced up to
        `position`."""
        if self._new:
            for message in self._new:
                self._waiting.append((position, message))
                self._for_others += message.to != self._own_id
            self._new.clear()
        if self.restoring is not None and not self._restore_position:
            self._restore_position = position

    def synced(self, position: int) -> list[Message]:
        """Return the messages that may be sent when the log is durable up to `position`, in order."""
        self.restore_durable |= 0 < self._restore_position <= position
        due: list[Message] = []
        for at, message in self._waiting:
            if at > position:
                break
            due.append(message)
            self._for_others -= message.to != self._own_id
        del self._waiting[: len(due)]
        return due
