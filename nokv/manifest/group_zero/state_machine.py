"""Connects group 0's replica with its state: applies the commands of log entries to `ControlState`.

The interface is `nokv.workers.state.state_machine.Machine`. All replicas refuse an entry without the marker CONTROL.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from nokv.control.leader.tso import ClockReading, Oracle
from nokv.control.replicated.state import ControlReply, ControlState, Refusal, decode_command
from nokv.control.stores.majority_clock import MajorityClock
from nokv.proto.control import ExtendTsoWindow, TsoRequest
from nokv.proto.errors import SnapshotTooOld, encode_error
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import Incarnation, RegionId
from nokv.proto.region import PeerRole, Region
from nokv.proto.replication.command import CONTROL, ORIGIN_BYTES, EntryError, Origin
from nokv.proto.replication.region_changes import CommitMerge
from nokv.proto.stats import OracleStats
from nokv.proto.stores import DecommissionReply, JoinReply, StoreInfo, StoreRecord
from nokv.runtime.fault_sites import site
from nokv.workers.state.state_machine import Result


class ControlMachine:
    """The state machine of group 0's replica. It also has the oracle, which answers reads."""

    needs_timestamp_floor: Final = False

    def __init__(
        self, state: ControlState, region: Region, oracle: Oracle, incarnation: Incarnation, clock: MajorityClock
    ) -> None:
        self.state: Final = state
        self.oracle: Final = oracle
        self._incarnation: Final = incarnation
        self.clock: Final = clock

        self.region = region
        self._clock_region: Region | None = None  # the region whose voters the clock has
        self.split_off: tuple[Region, ...] = ()
        self.merged_region = RegionId(0)
        self.is_releasing = False
        """Whether this process has proposed the release of its window in this term, and has not applied it yet."""

        self.commands = self.mutations = 0
        self.pass_mutations = self.run_records = 0
        self.refused = 0

    def apply(self, origin: Origin, data: bytes, *, answer: bool) -> list[Result]:
        """See Machine.apply. Each entry has one command and one result."""
        if origin.marker != CONTROL:
            raise EntryError(f"marker {origin.marker:#x} in the log of group 0")
        try:
            command = decode_command(data[ORIGIN_BYTES:])
        except msgspec.DecodeError as error:
            raise EntryError(f"no control command: {error}") from error
        self.commands += 1
        if isinstance(command, ExtendTsoWindow):
            site("oracle.window")
        reply = self.state.apply(command)
        if isinstance(command, ExtendTsoWindow):
            self._apply_window(origin, command)
            site("oracle.moved")
        if not answer:
            return []
        if isinstance(reply, Refusal | SnapshotTooOld):
            return [(Kind.ERROR, encode_error(reply))]
        return [(Kind.OK, encode_body(self._reply(reply)))]

    def _reply(self, reply: ControlReply) -> object:
        """Convert the result of a command into the reply to the client."""
        if isinstance(reply, StoreInfo):
            return JoinReply(reply.id, self.state.stores(), self.region, self.state.data_format)
        return DecommissionReply(reply.state) if isinstance(reply, StoreRecord) else reply

    def _apply_window(self, origin: Origin, window: ExtendTsoWindow) -> None:
        """Pass the window to the oracle if this process has proposed it, else stop the oracle: another leader may use
        the window.

        The oracle must stop while this entry is applied, and not in the next tick. The next entry may allow this
        replica to serve reads again, and the oracle would then issue timestamps from its outdated window.
        """
        if origin.incarnation != self._incarnation:
            self.oracle.stop()
        elif window.unused_from:
            self.is_releasing = False
        else:
            self.oracle.window_committed(window.until)

    def hand_over(self, propose: Callable[[bytes], bool]) -> None:
        """See Machine.hand_over. Stop the oracle and release the rest of its window, so that the next leader need not
        skip the unused timestamps."""
        release = self.oracle.release()
        if release is not None:
            self.is_releasing = propose(encode_body(release))

    def waits_for(self, data: bytes) -> CommitMerge | None:
        """See Machine.waits_for. Group 0 is never merged."""
        return None

    def restored(self, region: Region) -> None:
        """See Machine.restored. The oracle stops, because the snapshot may include a window of another leader that
        `_apply_window` has never seen."""
        self.region = region
        self.state.reload()
        self.oracle.stop()

    def read(self, request: object) -> msgspec.Struct | None:
        """Issue timestamps, or return None if the request must wait for a window. The caller has confirmed the
        leadership."""
        assert isinstance(request, TsoRequest)
        if not self.oracle.leading:
            return None
        if request.above:
            self.oracle.advance(request.above)
        return self.oracle.grant(self.read_clock(), request.count, self.state.tso_origin)

    def read_clock(self) -> ClockReading:
        """The time of the present voters. It is read for each grant, so that a timestamp is not older than its
        request."""
        if self.region is not self._clock_region:
            self._clock_region = self.region
            voters = [peer.store_id for peer in self.region.peers if peer.role is not PeerRole.LEARNER]
            self.clock.set_voters(frozenset(voters))
        return self.clock.read()

    def oracle_statistics(self) -> OracleStats:
        """The counters of the oracle and of this node's wall clock."""
        clock = self.clock
        return msgspec.structs.replace(
            self.oracle.statistics(),
            steps_back=clock.steps_back,
            jumps=clock.jumps,
            jump_ms_max=clock.jump_ms_max,
            wall_off_ms=clock.wall_off_ms,
        )
