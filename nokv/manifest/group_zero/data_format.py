"""Raises the data format of this node's data directory. The leader of group 0 also raises the format of the cluster.

- A request to raise the format is answered at once. The client repeats it until the format is recorded, so a new leader
  needs no state.
- A node also learns the format of the cluster from heartbeats, so it need not wait for its replica of group 0.
- Below SERVING_FORMAT, every node asks for that format in its heartbeats. So the cluster reaches the format while
  another version leads group 0, and the node names the stores that prevent it.

The rules are in `nokv.control.replicated.data_format`.
"""

from collections.abc import Callable
from typing import Final

from nokv.control.replicated.data_format import Obstacles, common_format, obstacles_to
from nokv.control.replicated.state import ControlState
from nokv.control.stores.heartbeats import Heartbeats
from nokv.events import administration
from nokv.events.journal import Journal
from nokv.manifest.client_handlers import ClientCall, Handler, Handlers
from nokv.proto import errors
from nokv.proto.formats import (
    FIRST_FORMAT,
    NEWEST_FORMAT,
    SERVING_FORMAT,
    NodeFormats,
    RaiseFormat,
    RaiseFormatReply,
    RaiseFormatRequest,
)
from nokv.proto.frame import Kind
from nokv.proto.ids import StoreId
from nokv.proto.stats import FORMAT_TOO_LOW, Problem
from nokv.workers.replica.replica import Replica

RETRY_MS: Final = 50
"""Time after which a client should repeat its request. Raising the format takes about three ticks."""

RaiseDirectory = Callable[[int], int]
"""Durably raises the format of the node's data directory to at least the argument. Returns the resulting format."""


class FormatDriver:
    """The data formats on this node. Times are monotonic milliseconds."""

    def __init__(
        self,
        state: ControlState,
        replica: Replica,
        heartbeats: Heartbeats,
        journal: Journal,
        raise_directory: RaiseDirectory,
        format_of_workers: Callable[[], int],
        now_ms: int,
        *,
        holds: bool,
        is_new_cluster: bool,
    ) -> None:
        """Create the driver.

        Args:
            format_of_workers: returns the highest format that all workers know, or 0 until each worker has reported.
                This process can know a higher format, if it has restarted after a new version was installed.
            holds: whether the node has `node.hold_data_format`, which its status then shows.
            is_new_cluster: whether this store is a founder of a cluster that has had no leader yet.
        """
        self._state: Final = state
        self._journal: Final = journal
        self._replica: Final = replica
        self._heartbeats: Final = heartbeats
        self._raise_directory: Final = raise_directory
        self._format_of_workers: Final = format_of_workers
        self._since_ms: Final = now_ms
        self._holds: Final = holds
        self._is_new_cluster: Final = is_new_cluster

        self._directory = raise_directory(FIRST_FORMAT)
        self._follow(SERVING_FORMAT, known=NEWEST_FORMAT)
        self._has_seen_older_directory = False
        self.problem: Problem | None = None
        """Why the cluster stays below SERVING_FORMAT."""
        self._format_at_start: Final = state.data_format
        self._cluster = FIRST_FORMAT
        self._wanted = 0
        self._announced = self._state_to_announce()

    @property
    def formats(self) -> NodeFormats:
        """The formats for the status and the heartbeats of this node."""
        known = self._known
        known, withheld = (self._directory, known) if self._holds and known > self._directory else (known, 0)
        least = SERVING_FORMAT if self._has_seen_older_directory and self._cluster < SERVING_FORMAT else 0
        wanted = max(least, self._wanted)
        return NodeFormats(known, self._directory, self._cluster, wanted, withheld, released=wanted)

    @property
    def _known(self) -> int:
        return min(NEWEST_FORMAT, self._format_of_workers())

    def client_handlers(self) -> Handlers:
        """See Service."""
        return {Kind.RAISE_FORMAT: Handler(RaiseFormatRequest, self._raise_for_client)}

    def _raise_for_client(self, call: ClientCall, request: RaiseFormatRequest) -> RaiseFormatReply | errors.ErrorDetail:
        return self.request(request.data_format, call.caller.title, call.now_ms)

    def request(self, data_format: int, sender: str, now_ms: int) -> RaiseFormatReply | errors.ErrorDetail:
        """Answer a RaiseFormatRequest, and begin to raise the format if all stores support it."""
        if data_format <= self._cluster:
            return RaiseFormatReply(self._cluster)
        if not self._replica.leads:
            return self._replica.not_leader()
        if not self._replica.serves_reads:
            return errors.ServerIsBusy("the leader of the control plane has just been elected", RETRY_MS)
        data_format = max(data_format, SERVING_FORMAT)
        obstacles = self._obstacles(data_format, now_ms)
        if obstacles.outdated or obstacles.silent:
            return errors.FormatTooLow(data_format, obstacles.outdated, obstacles.silent)
        if obstacles.starting:
            return errors.ServerIsBusy(f"store {obstacles.starting[0]} has not reported its data format yet", RETRY_MS)
        if data_format > max(self._wanted, SERVING_FORMAT):
            self._wanted = data_format
            cause = "an operator has requested it"
            self._journal.add(administration.FORMAT_REQUESTED, data_format=data_format, by=sender, cause=cause)
        return errors.ServerIsBusy(f"the data format is being raised to {data_format}", RETRY_MS)

    def refusal(self, now_ms: int) -> errors.ErrorDetail:
        """The answer to a request that must wait for SERVING_FORMAT."""
        if self.problem is None:
            return errors.ServerIsBusy(f"the data format is being raised to {SERVING_FORMAT}", RETRY_MS)
        obstacles = self._obstacles(SERVING_FORMAT, now_ms)
        return errors.FormatTooLow(SERVING_FORMAT, obstacles.outdated, obstacles.silent)

    def observe(self, other: NodeFormats) -> None:
        """Handle the formats in the heartbeat of another store. Raises StorageError."""
        self._learn(other.cluster)
        if other.directory < SERVING_FORMAT and self._cluster < SERVING_FORMAT:
            self._has_seen_older_directory = True
        self._follow(other.wanted, self._known)

    def tick(self, now_ms: int) -> bool:
        """Raise the data directory to the format that group 0 has recorded, or that this leader wants. Returns whether
        other stores should get a heartbeat at once. Raises StorageError."""
        self._learn(self._state.data_format)
        if self._wanted and not self._can_raise(now_ms):
            self._wanted = 0
        self._follow(self._wanted, self._known)
        before = self._announced
        self._announced = self._state_to_announce()
        self._note_problem(now_ms)
        return self._announced != before

    def _state_to_announce(self) -> tuple[int, ...]:
        return self._directory, self._cluster, self._wanted, self._has_seen_older_directory

    def command(self) -> RaiseFormat | None:
        """The command to propose at once, if this replica leads and the data directories of all stores have a higher
        format than the cluster.

        A node with an older version of NoKV exits when it meets this command. So the command is proposed only when all
        earlier entries are applied, because an unapplied entry may add a node with an older version to the cluster.
        """
        if self._directory <= self._cluster or not self._replica.serves_reads or len(self._replica.pipeline):
            return None
        started = self._started_stores()
        data_format = common_format(started, self._heartbeats) if started else FIRST_FORMAT
        if self._admits_new_directory():
            data_format = min(data_format, SERVING_FORMAT)
        return RaiseFormat(data_format, self._stores()) if data_format > self._cluster else None

    def _note_problem(self, now_ms: int) -> None:
        problem = None
        if self._cluster < SERVING_FORMAT and self._replica.leader:  # without a leader, the format may be unknown
            problem = _problem_of(self._obstacles(SERVING_FORMAT, now_ms))
        if problem is not None and problem != self.problem:
            self._journal.add(administration.FORMAT_BLOCKED, cause=problem.cause, remedy=problem.remedy)
        self.problem = problem

    def _can_raise(self, now_ms: int) -> bool:
        """Whether the cluster still lacks the wanted format, and all stores can get it. If not, the attempt should end,
        because each node that raises its data directory can no longer return to the old version of NoKV."""
        is_missing = self._wanted > self._cluster and self._replica.leads
        return is_missing and not self._obstacles(self._wanted, now_ms)

    def _obstacles(self, data_format: int, now_ms: int) -> Obstacles:
        stores = self._started_stores()
        return obstacles_to(data_format, stores, self._heartbeats, since_ms=self._since_ms, now_ms=now_ms)

    def _stores(self) -> tuple[StoreId, ...]:
        return tuple(store.id for store in self._state.stores())

    def _started_stores(self) -> tuple[StoreId, ...]:
        """All stores, except the founders that a new cluster does without (`node.found_without`).

        Such a founder has no data directory, and does not keep the cluster from SERVING_FORMAT.
        """
        if not self._is_new_cluster or self._cluster >= SERVING_FORMAT:
            return self._stores()
        with_directory = dict(self._state.nonces())
        return tuple(one for one in self._stores() if one in with_directory or self._heartbeats.store(one))

    def _admits_new_directory(self) -> bool:
        """Whether a founder could still appear with a new data directory, because the registry lacks its nonce. No
        request checks the version of such a founder, and it may know only SERVING_FORMAT."""
        stores = self._stores()
        return len(stores) > 1 and not dict(self._state.nonces()).keys() >= set(stores)

    def _learn(self, recorded: int) -> None:
        if recorded > max(self._cluster, self._format_at_start):
            self._journal.add(administration.FORMAT_RAISED, data_format=recorded)
        self._cluster = max(self._cluster, recorded)
        # A data directory that was restored from an older image can have a lower format than the cluster.
        self._follow(self._cluster, self._known)

    def _follow(self, data_format: int, known: int) -> None:
        if self._directory < data_format <= known:
            before = self._directory
            self._directory = self._raise_directory(data_format)
            self._journal.add(administration.DIRECTORY_RAISED, before=before, data_format=self._directory)


def _problem_of(obstacles: Obstacles) -> Problem | None:
    """The problem of a cluster that these obstacles keep below SERVING_FORMAT."""
    if obstacles.outdated:
        stores = obstacles.outdated
        fault = "runs a version that does not know this format"
        remedy = "install this version of NoKV there"
    elif obstacles.silent:
        stores = obstacles.silent
        fault = "is absent"
        remedy = (
            "start that node with this version of NoKV. If the node is lost, add another one with --join, and run "
            f"nokv-node decommission {stores[0]} --force"
        )
    else:
        return None

    faults = " and ".join(f"store {store_id} {fault}" for store_id in stores)
    cause = f"the cluster refuses writes until it has data format {SERVING_FORMAT}, but {faults}"
    return Problem(FORMAT_TOO_LOW, cause, remedy, others=stores)
