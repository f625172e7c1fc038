"""The supervisor's status file: which child processes run, and recent events such as restarts.

The kernel tells the supervisor at once when a child ends. Through this file, status commands and the status page learn
of the exit at once, too, and do not have to wait until the process's own status is outdated.

- A change is written before the supervisor waits again, and at least one status is written each second.
- If the file cannot be created, nothing is written and the node works as usual.
"""

import os
import time
from collections import deque
from typing import Final

from nokv.node.supervision.children import ChildSlot
from nokv.node.supervision.memory_watch import MemoryWatch
from nokv.proto.ids import StoreId
from nokv.proto.stats import ChildStatus, Event
from nokv.status.process_status import ProcessStatus, SupervisorMetrics
from nokv.status.status_file import StatusFileError, StatusFileWriter, clear
from nokv.system import clocks
from nokv.system.processes import resident_bytes

STATUS_MS: Final = 1000
EVENTS_MAX: Final = 64
"""Number of events that are kept. The number is large enough for a reader that reads the file each second."""


class SupervisorStatus:
    """Collects the state of all children and writes the status file."""

    def __init__(self, run_dir: str, store_id: StoreId, names: list[str], memory_bytes: int = 0) -> None:
        """Removes the status files of an earlier run.

        `names` lists all children, in the order in which they are started. `memory_bytes` is the setting
        `node.memory_bytes`.
        """
        self.memory: Final = MemoryWatch(memory_bytes)
        self._store_id: Final = store_id
        clear(run_dir)
        self.warning = ""
        """Why there is no status file; "" if there is one."""
        self._writer: StatusFileWriter | None = None
        try:
            self._writer = StatusFileWriter(run_dir, "supervisor")
        except StatusFileError as error:
            self.warning = f"no status file: {error}"

        self._children: dict[str, ChildStatus] = {name: ChildStatus(name, "ended") for name in names}
        self._events: deque[Event] = deque(maxlen=EVENTS_MAX)
        self._phase = ""
        self._changed = True
        self._next_ms = 0
        self._last_number = 0

    def child_started(self, slot: ChildSlot) -> None:
        """Record the start of a child."""
        assert slot.child is not None
        name = slot.spec.name
        again = slot.restarts
        before = self._children[name]
        self._children[name] = ChildStatus(name, "running", slot.child.pid, again, clocks.wall_ms(), before.last_end)
        if again:
            self._add_event("warning", "restart", f"{name} started again, restart {again}, pid {slot.child.pid}")
        self._changed = True

    def child_ended(self, slot: ChildSlot, how: str, *, expected: bool) -> None:
        """Record the end of a child. `how` is a text such as "SIGKILL" or "code 1"."""
        name = slot.spec.name
        before = self._children[name]
        state = "ended" if slot.start_at_ms is None else "waiting"
        self._children[name] = ChildStatus(name, state, 0, slot.restarts, clocks.wall_ms(), how)
        if not expected:
            self._add_event("error", "exit", f"{name} (pid {before.pid}) ended with {how}")
        self._changed = True

    def set_phase(self, name: str) -> None:
        """Record that the node has entered another phase."""
        if name != self._phase:
            self._phase = name
            self._add_event("info", "phase", f"node is {name}")
            self._changed = True

    def wait_ms(self, now_ms: int) -> int:
        """Time until the next status is due."""
        return 0 if self._changed else max(0, self._next_ms - now_ms)

    def write_if_due(self, now_ms: int) -> None:
        """Write the status if something has changed or a second has passed."""
        if not (self._changed or now_ms >= self._next_ms):
            return
        self._changed = False
        self._next_ms = now_ms + STATUS_MS
        if self._writer is None:
            return
        rss_bytes = resident_bytes()
        pids = [os.getpid(), *(child.pid for child in self._children.values() if child.pid)]
        memory = self.memory.metrics(pids, clocks.boot_ms())
        self._writer.write(
            ProcessStatus(
                os.getpid(),
                clocks.boot_ms(),
                clocks.wall_ms(),
                time.process_time_ns() // 1000,
                rss_bytes,
                0,
                SupervisorMetrics(self._phase, tuple(self._children.values()), tuple(self._events), memory),
            )
        )

    def _add_event(self, level: str, kind: str, text: str) -> None:
        number = max(self._last_number + 1, time.time_ns() // 1000)
        self._last_number = number
        self._events.append(Event(number, number // 1000, self._store_id, level, kind, text))
