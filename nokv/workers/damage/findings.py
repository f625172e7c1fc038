"""Records that the files of a worker have failed a check, and limits the effects while the worker has to serve them.

The first finding ends the process, so nothing that it has computed from damaged data is stored or sent. The next
process opens the files only if no repair is possible. Then requests that meet the damage are refused, and background
work that reads or deletes whole ranges is off. If the damage is in the log, the process first writes a new log
(`Loop.replace_damaged_log`).

A failed apply always ends the process without a checkpoint, because a part of the entry may be in the transaction
that all regions share. The next process must not meet the damage again:

- If this process has proposed the entry for a region without other replicas, nobody has seen the effects of this entry
  or of later entries. So their writes are *abandoned*: the next process refuses them when it replays the log, as it
  would after a change of the epoch.
- Any other entry may have been acknowledged, so it is never skipped. Its replica stops before it (State.DAMAGED).

While the damage is known, writes are first tried out on an overlay, so further entries seldom end a process.

Any other damage that keeps ending the process is in a structure that all regions need. The files are then unusable.
"""

from collections.abc import Callable, Generator
from typing import Final

from msgspec.structs import replace

from nokv.proto.errors import ServerFault, ServerIsBusy
from nokv.proto.ids import LogIndex, RegionId
from nokv.proto.placement.repairs import Action
from nokv.proto.region import Region
from nokv.proto.replication.command import Origin
from nokv.runtime.exit_codes import EXIT_DATA_DIR, EXIT_UNEXPECTED
from nokv.storage.damage import ENDS_MAX
from nokv.storage.datadir import Condition
from nokv.storage.engine import CorruptionError, Engine, InconsistentDataError, StorageError

CHECK_STEPS: Final = 5
"""Number of steps that `check_again` takes in each tick. A step takes about a millisecond."""
RETRY_MS: Final = 200
"""Time after which a client should repeat a request that has met damage.

Meanwhile the leader transfers its leadership.
"""


def damage_refusal(region: Region) -> ServerFault | ServerIsBusy:
    """The refusal of a request that needs damaged data. It quotes no finding, which may name a key of another user."""
    text = f"the request needs damaged data of region {region.id}"
    if len(region.peers) > 1:
        return ServerIsBusy(f"{text}; see nokv-node status", RETRY_MS)
    return ServerFault("damaged-data", f"{text}, which has no other replica: restore a backup")


class Findings:
    """The known damage of one worker process."""

    def __init__(self, condition: Condition, run: int, save: Callable[[Condition], None]) -> None:
        """Begin with the stored condition of the files.

        Args:
            run: how often the node has been started.
            save: stores a changed condition durably.
        """
        self._condition = condition if condition.run == run else replace(condition, run=run, ends=0, retried_entries={})
        self._save: Final = save
        self.is_damaged = bool(condition.finding)
        self.abandoned: Final = dict(condition.abandoned)
        """Incarnation of a replica -> sequence number of its first abandoned entry (see Condition)."""
        self.failed_entries: Final = dict(condition.failed_entries)
        """Region -> index of the entry before which its replica stops (see Condition)."""
        self._new_log_ms = 0
        """When this process has replaced its damaged log, in milliseconds since the epoch; 0 if it has not."""
        self._is_confirmed = bool(condition.failed_entries.items() & self._condition.retried_entries.items())
        """Whether a check cannot withdraw the finding: this process has met damage, or an entry has failed again after
        a check. A check does not see damage in the page cache."""
        self._check: Generator[None] | None = None

    @classmethod
    def unrecorded(cls) -> Findings:
        """The findings of a process that keeps no record."""
        return cls(Condition(), 0, lambda _condition: None)

    @property
    def is_usable(self) -> bool:
        """Whether another attempt to serve the files may succeed."""
        return self._condition.ends < ENDS_MAX

    def repair_age_ms(self, wall_ms: int) -> int:
        """The time since damaged files were last replaced. It is -1 without a repair, and while `wall_ms` is 0."""
        repaired_ms = self._condition.repaired_ms
        return max(wall_ms - repaired_ms, 0) if repaired_ms and wall_ms else -1

    def process_ends(self, error: CorruptionError, order: Action | None) -> int:
        """Record the error that ends this process, if the files are proven to be damaged.

        Args:
            order: the manifest's order under which this process has opened its files, or None.

        Returns:
            The exit code. EXIT_DATA_DIR stops a node that is starting.
        """
        if isinstance(error, InconsistentDataError) and not self.is_damaged:
            return EXIT_DATA_DIR
        known = self._condition
        learned = replace(
            known,
            abandoned=dict(self.abandoned),
            failed_entries=dict(self.failed_entries),
            repaired_ms=self._new_log_ms or known.repaired_ms,
        )
        may_recur = self.is_damaged and learned == known
        has_new_log = bool(self._new_log_ms) and not self.is_damaged
        try:
            self._store(replace(learned, finding=str(error), ends=known.ends + may_recur, has_new_log=has_new_log))
        except StorageError:
            return EXIT_DATA_DIR  # the damage could not be recorded, so the next process could not repair it
        return EXIT_DATA_DIR if may_recur and order is Action.SERVE_OR_END else EXIT_UNEXPECTED

    def begin_serving(self, engine: Engine) -> None:
        """Prepare the opened files for use. If they have known damage, the cluster cannot repair them now."""
        if self._condition.has_new_log:
            self._store(replace(self._condition, finding="", has_new_log=False))
        engine.set_guarded(guarded=self.is_damaged)

    def _store(self, condition: Condition) -> None:
        self._save(condition)
        self._condition = condition
        self.is_damaged = bool(condition.finding)

    def found(self, error: CorruptionError) -> None:
        """Handle damage that a read or a check has met. Raises `error` unless the files are known to be damaged."""
        if not self.is_damaged:
            raise error
        self._is_confirmed = True

    def refusal(self, error: CorruptionError, region: Region) -> ServerFault | ServerIsBusy:
        """Handle damage like `found`, and return the refusal for the client."""
        self.found(error)
        return damage_refusal(region)

    def abandon(self, origin: Origin) -> None:
        """Record that this entry and the later entries of its proposer must have no effect. The process must end."""
        self.abandoned[origin.incarnation] = origin.sequence

    def note_failed_entry(self, region_id: RegionId, index: LogIndex) -> None:
        """Record that an entry meets damage, and cannot be abandoned."""
        self.failed_entries[region_id] = index

    def note_new_log(self, wall_ms: int) -> None:
        """Record that the damaged log was replaced. The process must end."""
        self._new_log_ms = wall_ms

    def is_abandoned(self, origin: Origin) -> bool:
        """Whether the writes of an entry must have no effect."""
        first = self.abandoned.get(origin.incarnation)
        return first is not None and origin.sequence >= first

    def check_again(self, engine: Engine) -> None:
        """Continue a check of the whole file, and withdraw the finding if the file passes. The operator may have
        restored the file or replaced faulty memory. The log was checked when it was opened."""
        if self._is_confirmed:
            self.close()
            return
        self._check = self._check or engine.check_file()
        try:
            for _ in range(CHECK_STEPS):
                next(self._check)
        except CorruptionError as error:
            self.found(error)
        except StopIteration:
            retried = self._condition.retried_entries | self.failed_entries
            self._store(replace(self._condition, finding="", failed_entries={}, retried_entries=retried))
            self.failed_entries.clear()
            engine.set_guarded(guarded=False)

    def close(self) -> None:
        """Abandon the check."""
        if self._check is not None:
            self._check.close()
