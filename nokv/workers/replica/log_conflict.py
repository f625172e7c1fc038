"""Notices that a leader lacks entries which this replica has committed. Raft rules this out, unless a voter has
forgotten entries, as a node does that was restored from an older image. This replica may then have the only copy of
acknowledged writes."""

from nokv.proto.ids import LogIndex, Term
from nokv.proto.raft import Message
from nokv.storage.raft_log import RaftLog


def conflicting_index(log: RaftLog, commit: LogIndex, append: Message) -> LogIndex | None:
    """The first index at which an append contradicts the committed entries, or None.

    REQUIRES: the append begins at or before `commit`, and is not from a leader of an earlier term.
    """
    if _has_other_term(log, append.index, append.log_term):
        return append.index
    for entry in append.entries:
        if not append.index < entry.index <= commit:
            break
        if _has_other_term(log, entry.index, entry.term):
            return entry.index
        # Compare the contents too. A voter that has forgotten its vote can elect a second leader in the same term, so
        # two entries with equal index and term may differ.
        if entry.index >= log.first_index() and log.entries(entry.index, LogIndex(entry.index + 1), 1) != [entry]:
            return entry.index
    return None


def _has_other_term(log: RaftLog, index: LogIndex, term: Term) -> bool:
    base = LogIndex(log.first_index() - 1)
    if index < base:
        # The entry is compacted, so its term is unknown. But terms never fall within a log, so its term was at most the
        # term at `base`.
        return term > log.term(base)
    return term != log.term(index)
