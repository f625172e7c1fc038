"""Raft: a replicated log, as a library without clock, socket, disk or thread.

The documentation assumes that you know the paper ("In Search of an Understandable Consensus Algorithm", extended
version). "The thesis" is Diego Ongaro's dissertation about Raft. The package behaves like etcd/raft and passes the
published test cases of etcd/raft byte for byte (tests/server/raft/conformance). The package knows nothing about
regions, keys or transactions.

Vocabulary
    owner           the code that drives a node: it stores, sends and applies what the node returns
    peer            a member of the group. Its id is never used again
    entry           a term, an index, a type and bytes. (term, index) identifies an entry, and an index alone does not
    configuration   the voters and learners of the group. A *joint* configuration has two sets of voters
    learner         a peer that gets entries but has no vote
    quorum          more than half of the voters. In a joint configuration, more than half of each set of voters
    committed       an entry is committed if it can never be replaced: a quorum has stored an entry of the leader's
                    current term at this index or a later one
    unstable        an entry is unstable while it is in memory and not yet durable
    applying        an entry is applying after the owner has received it, until the owner reports it as applied
    progress        the leader's information about one peer: match, next, and the way of sending (probe, replicate,
                    snapshot)
    hard state      term, vote and commit index, which a restarted node needs in addition to the log
    soft state      the leader and the role of this node
    promise         a vote or an acknowledgement of an append. It may be sent only when the data that it confirms is
                    durable
    tick            the owner's unit of time

Invariants
    - A term has at most one leader. A node votes once per term, and its vote is durable before it is sent. A candidate
      stores its own vote before it requests other votes. Otherwise a candidate could crash, lose both its new term and
      the end of its log, and campaign in the same term again. It could then win with delayed votes that were granted
      for its earlier, longer log.
    - If two logs have an entry with the same term and index, they are equal up to this entry.
    - A leader has every committed entry, because nodes do not vote for candidates whose log is behind their own.
    - A leader never removes or replaces an entry of its own log.
    - Only entries of the leader's term are committed by counting replicas (figure 8 of the paper).
    - applied <= applying <= committed <= last index. Only the last index can decrease.
    - There is one configuration change at a time: a leader accepts a change after it has applied the previous one.
    - Messages of peers are checked before they change anything. A message that passes the check cannot violate these
      invariants.

The path of a message
    RawNode.step -> messages.check        Is the message well formed? If not, a StepError is raised and nothing changes.
                 -> Raft.step             Does the message belong to the current term? With a higher term, the node
                                          becomes a follower. Messages of a lower term are dropped, except where two
                                          nodes would otherwise never learn of each other's term (thesis 9.6).
                 -> COMMON or BY_ROLE     What does the current role do with the message? The tables are at the end of
                                          core.py.
                 -> Raft.send, .post      Outgoing messages are collected in `outbox` or `promises`.
    RawNode.ready                         Returns all work for the owner, once.

    election.py      campaigns, votes, leadership transfer, changes of role
    replication.py   proposals, appends, acknowledgements, commits, heartbeats
    snapshot.py      snapshots for peers whose next entries are compacted
    membership.py    when a configuration change may be proposed, and how a node applies it
    reads.py         linearizable reads without a log entry
    log.py           stored and unstable entries as one log. storage.py has the interface to durable state
    sizes.py         the sizes of entries, for byte limits
    peers/           progress of each peer, quorums, and the rules of configuration changes

The loop of an owner whose storage writes synchronously
    node.tick()                                       at each tick
    node.step(message)                                for each message received
    while node.has_ready():
        ready = node.ready()
        save ready.hard_state, ready.entries, ready.snapshot; sync if ready.must_sync
        send ready.messages
        apply ready.committed_entries; for a change of the configuration, node.apply_conf_change(change)
        node.advance()

The loop with Config.async_storage_writes
    while node.has_ready():
        for message in node.ready().messages:
            to LOCAL_APPEND_THREAD    save term/vote/commit (unless all are 0), entries and snapshot, in the order of
                                      the messages; when they are durable, deliver message.responses
            to LOCAL_APPLY_THREAD     apply entries; then deliver message.responses
            to a peer                 send the message now, because it needs no durable data. Only a VOTE must wait
                                      until the append of the same Ready is durable
    Responses are delivered to peers, or to this node by step(). Many appends may be in progress, and one sync may cover
    several of them. A leader's entries are sent to followers while its own disk is still writing. Committed entries are
    applied only after the local log has stored them, so the log never ends below the applied index.

Example: three voters, asynchronous storage, one proposal in term 1
    1  propose(x)               entry 1/5 is unstable in the log of node 1. An acknowledgement of node 1 to itself waits
                                among the promises
       ready()                  1->2 and 1->3 APP 1/5; 1->AppendThread STORAGE_APPEND 1/5. Its responses are the
                                acknowledgement and the thread's own STORAGE_APPEND_RESP 1/5
    2  step(APP)                1/4 matches: entry 1/5 is unstable in the log of node 2, and its acknowledgement waits
       ready()                  2->AppendThread STORAGE_APPEND 1/5, responses: 2->1 APP_RESP 5, STORAGE_APPEND_RESP
    2  synced                   the acknowledgement is sent, and node 2 removes the unstable copy
    1  step(APP_RESP 5 from 2)  match of node 2 is 5. Node 1's own write is not durable yet, so there is no quorum
    1  synced                   node 1 gets its own acknowledgement. Two of three nodes have entry 1/5: it is committed
       ready()                  hard state with commit 5; APP to 2 and 3 with commit 5; 1->ApplyThread STORAGE_APPLY 1/5
    1  applied                  STORAGE_APPLY_RESP: applied is 5
    If the acknowledgement of node 3 had come before the sync of node 1, nodes 2 and 3 would have committed entry 1/5
    without the leader's disk. The leader would still apply the entry only after its own sync.

What this package does not contain
    - Clocks. Lease reads (ReadOnly.LEASE_BASED) rely on check_quorum, and on ticks that have nearly the same length on
      all nodes.
    - Retries, deadlines and detection of duplicates, because only the owner knows the meaning of a proposal.
    - The transfer of a snapshot's data. The core only says that a peer needs a snapshot, and is told the result.
    - Entries that create the first configuration. The storage of a new group simply contains the first configuration.
    - Witnesses, priorities, group commit, and batches of configuration changes.
"""

from nokv.raft.config import Config, ReadOnly, Sink
from nokv.raft.errors import (
    Compacted,
    ConfChangeError,
    ConfigError,
    ProposalDropped,
    SnapshotOutOfDate,
    SnapshotTemporarilyUnavailable,
    StepError,
    StepLocalMessage,
    StepMalformed,
    StepPeerNotFound,
    StorageReadError,
    Unavailable,
)
from nokv.raft.messages import LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD
from nokv.raft.node import RawNode
from nokv.raft.peers.progress import Flow
from nokv.raft.ready import BasicStatus, PeerStatus, Ready, SoftState, Status
from nokv.raft.roles import ReadState, Role
from nokv.raft.storage import MemoryStorage, Storage

__all__ = [
    "LOCAL_APPEND_THREAD",
    "LOCAL_APPLY_THREAD",
    "BasicStatus",
    "Compacted",
    "ConfChangeError",
    "Config",
    "ConfigError",
    "Flow",
    "MemoryStorage",
    "PeerStatus",
    "ProposalDropped",
    "RawNode",
    "ReadOnly",
    "ReadState",
    "Ready",
    "Role",
    "Sink",
    "SnapshotOutOfDate",
    "SnapshotTemporarilyUnavailable",
    "SoftState",
    "Status",
    "StepError",
    "StepLocalMessage",
    "StepMalformed",
    "StepPeerNotFound",
    "Storage",
    "StorageReadError",
    "Unavailable",
]
