"""The supervisor: starts the node's processes, restarts them when they end, and stops them in order.

Signals:

- SIGTERM and SIGINT drain the node: it transfers its leaderships and then stops. A second SIGINT kills all processes at
  once.
- SIGHUP reads the settings that can change at run time again.
- SIGUSR1 prints the stacks of all processes.

Every stop begins with the Redis gateway, which needs the node for its last commands. To drain, the supervisor then
stops the manifest. The manifest tells the workers to transfer their leaderships, and ends when they are done. Then the
supervisor stops the other processes. Processes that still run at the drain timeout are killed.

If a child has to start after other code was installed, the supervisor drains the node and returns CHILD_OTHER_CODE
(code_changes.py).

- The supervisor has one thread and never waits for a child.
- No child runs after `run` has returned.
"""

import selectors
import signal
import traceback
from collections.abc import Callable, Sequence
from enum import Enum
from random import Random
from typing import Final

from nokv.events import processes
from nokv.events.journal import LogEvent
from nokv.node.supervision.children import Children, ChildSlot, ChildSpec
from nokv.node.supervision.code_changes import CodeChanges
from nokv.node.supervision.hanging_routers import HangingRouters
from nokv.node.supervision.service_manager import ServiceManager
from nokv.node.supervision.signals import SignalInbox
from nokv.node.supervision.supervisor_status import SupervisorStatus
from nokv.runtime.exit_codes import (
    CHILD_OTHER_CODE,
    CHILD_OUTDATED,
    EXIT_FINE,
    EXIT_INTERRUPTED,
    EXIT_RETIRED,
    EXIT_UNEXPECTED,
)
from nokv.status.memory import MEMORY_REMEDY
from nokv.system import clocks

READY_POLL_MS: Final = 50
"""Time between two readiness checks of a starting node."""
READY_WARNING_MS: Final = 10_000
"""Time between two warnings that the node is not ready yet."""
MISSING_DATA_LOG_MS: Final = 60_000
"""Time between two messages about the same missing data."""
STOP_MS: Final = 3000
"""Time that the children have to end after SIGTERM."""
GATEWAY_SHARE: Final = 0.3
"""When the node stops, the gateway gets this share of the stop's timeout before the other children are told to end. The
share must leave enough time for the manifest, which needs up to 0.6 of the same timeout.
"""

_CRASHES: Final = (signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV)
_WATCHED: Final = (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1)


class Phase(Enum):
    """The phases of a node, in the order in which they follow each other. Phases can be skipped."""

    STARTING = "the node has not been ready yet"
    SERVING = "the node has been ready; children that end are started again"
    DRAINING = "the manifest transfers leaderships and stops the workers"
    LEAVING = "every child was told to end"


class Supervisor:
    """Runs the children of one node until it is told to stop."""

    def __init__(
        self,
        specs: Sequence[ChildSpec],
        *,
        why_not_ready: Callable[[], str | None],
        on_ready: Callable[[int], None],
        on_reload: Callable[[], None],
        log: LogEvent,
        write: Callable[[str], None],
        as_text: bool,
        drain_timeout_s: float,
        random: Random,
        status: SupervisorStatus | None = None,
        manager: ServiceManager | None = None,
        hanging_routers: HangingRouters | None = None,
        missing_data: Callable[[ChildSpec], str] = lambda _spec: "",
        code_changes: CodeChanges | None = None,
        on_crash: Callable[[ChildSpec], None] = lambda _spec: None,
    ) -> None:
        """Connect the supervisor with the node that it runs.

        Args:
            why_not_ready: why a starting node is not ready, None if it is. It may take some milliseconds.
            on_ready: called once with the milliseconds that the start took.
            on_reload: writes the effective configuration again.
            write: writes the lines of the children.
            hanging_routers: None if the node has only one router.
            missing_data: why a child would not find its data; "" if it would.
            code_changes: None if the children do not run the code of NoKV.
            on_crash: called when a child has crashed in native code.
        """
        self._why_not_ready = why_not_ready
        self._on_ready = on_ready
        self._on_reload = on_reload
        self._log = log
        self._write = write
        self._drain_timeout_ms = int(drain_timeout_s * 1000)
        self._selector = selectors.DefaultSelector()
        self._children = Children(specs, self._selector, write=write, as_text=as_text, random=random)

        self._status = status
        self._manager = manager
        self._hanging_routers = hanging_routers
        self._missing_data = missing_data
        self._code_changes = code_changes
        self._on_crash = on_crash

        self.phase = Phase.STARTING
        self._exit_code = EXIT_FINE
        self._began_ms = clocks.monotonic_ms()
        self._next_check_ms = self._began_ms
        self._next_warning_ms = self._began_ms + READY_WARNING_MS
        self._kill_at_ms = 0
        self._gateway_due_ms: int | None = None
        """The time until which a stop waits for the gateway to end, or None if no stop is waiting."""
        self._waiting: set[str] = set()
        """Names of children that are not started because their data are missing."""
        self._last_reports: dict[str, int] = {}
        """When each reason for missing data was last logged."""

    def run(self) -> int:
        """Run until every child has ended after a stop. Returns the node's exit code."""
        with SignalInbox(_WATCHED) as inbox, self._selector:
            self._selector.register(inbox, selectors.EVENT_READ)
            try:
                self._start_all(self._children.slots)
                while not self._stopped():
                    self._run_once(inbox)
            finally:
                self._children.signal_all(signal.SIGKILL)
                if self._code_changes is not None:
                    self._code_changes.close()
        return self._exit_code

    def _stopped(self) -> bool:
        return self.phase in (Phase.DRAINING, Phase.LEAVING) and not self._children.running()

    def _run_once(self, inbox: SignalInbox) -> None:
        for key, _events in self._selector.select(self._timeout_s()):
            if isinstance(key.data, ChildSlot):
                self._children.forward_output(key.data)
        for number in inbox.take():
            self._on_signal(signal.Signals(number))
        for slot, code in self._children.reap():
            self._on_end(slot, code)
        self._do_due_work()
        if self._status is not None:
            self._status.set_phase(self.phase.name.lower())
            self._status.write_if_due(clocks.monotonic_ms())
        if self._manager is not None:
            restarts = self._exit_code == CHILD_OTHER_CODE
            self._manager.set_phase("restarting" if restarts else self.phase.name.lower())
            self._manager.tick(clocks.monotonic_ms(), self._children.pids())
        self._write("")  # retry lines that did not fit before

    def _do_due_work(self) -> None:
        """Do what is due in this phase: readiness check, restarts, or killing children that hang or do not end."""
        now_ms = clocks.monotonic_ms()
        if self.phase is Phase.STARTING and now_ms >= self._next_check_ms:
            self._check_ready(now_ms)
        if self.phase in (Phase.STARTING, Phase.SERVING):
            self._restart_if_code_has_changed(now_ms)
        if self.phase in (Phase.STARTING, Phase.SERVING):
            self._start_all(self._children.due_starts(now_ms))
            self._kill_hanging_routers(now_ms)
            return
        if self.phase is Phase.DRAINING and not self._children.of_kind("manifest"):
            self._stop_children(self._exit_code, self._kill_at_ms)
        self._stop_after_gateway(now_ms)
        if now_ms >= self._kill_at_ms:
            self._kill(now_ms)

    def _timeout_s(self) -> float | None:
        """Seconds until the next work is due, or None to wait for events only."""
        if self.phase in (Phase.DRAINING, Phase.LEAVING):
            due: int | None = self._gateway_due_ms or self._kill_at_ms
        else:
            due = self._children.next_start_ms()
            if self.phase is Phase.STARTING:
                due = self._next_check_ms if due is None else min(due, self._next_check_ms)
        now_ms = clocks.monotonic_ms()
        waits_ms = [] if due is None else [max(0, due - now_ms)]
        if self._hanging_routers is not None and self.phase in (Phase.STARTING, Phase.SERVING):
            waits_ms.append(self._hanging_routers.wait_ms(now_ms))
        if self._status is not None:
            waits_ms.append(self._status.wait_ms(now_ms))
        if self._manager is not None and (wait_ms := self._manager.wait_ms(now_ms)) is not None:
            waits_ms.append(wait_ms)
        return min(waits_ms) / 1000 if waits_ms else None

    # ---- starting ----

    def _start_all(self, slots: Sequence[ChildSlot]) -> None:
        """Start children. Try again later if they lack their data, or would run other code than the node."""
        now_ms = clocks.monotonic_ms()
        have_data = []
        for slot in slots:
            if missing_data := self._missing_data(slot.spec):
                self._wait_for_data(slot, missing_data, now_ms)
            else:
                have_data.append(slot)
        if have_data and self._code_changes is not None and not self._code_changes.allows_start(now_ms):
            for slot in have_data:
                slot.start_failed(now_ms)
            return
        for slot in have_data:
            self._start(slot)

    def _restart_if_code_has_changed(self, now_ms: int) -> None:
        if self._code_changes is None or not self._code_changes.has_passed_trial(now_ms, self._any_missing_data):
            return
        self._log(processes.CODE_CHANGED)
        lacks_router = any(slot.spec.kind == "router" and slot.child is None for slot in self._children.slots)
        # Drain only if all routers run, because the messages that transfer the leaderships pass through them.
        if self.phase is Phase.SERVING and not lacks_router:
            self._drain(CHILD_OTHER_CODE, now_ms + self._drain_timeout_ms)
        else:
            self._stop_children(CHILD_OTHER_CODE, now_ms + STOP_MS)

    def _any_missing_data(self) -> str:
        """Why some child would not find its data. The node must not restart while data are missing; see
        `_wait_for_data`."""
        return next(filter(None, (self._missing_data(slot.spec) for slot in self._children.slots)), "")

    def _start(self, slot: ChildSlot) -> None:
        now_ms = clocks.monotonic_ms()
        if slot.spec.name in self._waiting:
            self._waiting.remove(slot.spec.name)
            self._last_reports.clear()
            self._log(processes.PROCESS_DATA_FOUND, child=slot.spec.name)
        try:
            warning = self._children.start(slot, now_ms)
        except OSError as error:
            if self.phase is Phase.SERVING:
                wait_ms = slot.start_failed(now_ms) - now_ms
                self._log(processes.PROCESS_START_RETRIED, child=slot.spec.name, cause=error, wait_ms=wait_ms)
                return
            self._log(processes.PROCESS_START_FAILED, child=slot.spec.name, cause=error)
            self._stop_children(EXIT_UNEXPECTED, now_ms + STOP_MS)
            return
        if self._status is not None:
            self._status.child_started(slot)
        if slot.restarts and slot.child is not None:
            self._log(processes.PROCESS_RESTARTED, child=slot.spec.name, restarts=slot.restarts, pid=slot.child.pid)
        if warning:
            self._log(processes.START_WARNING, warning=warning)

    def _wait_for_data(self, slot: ChildSlot, missing_data: str, now_ms: int) -> None:
        """Do not start a child whose data are missing, and try again later.

        The rest of the node keeps running. If the node ended, a service manager would start the node again, and a start
        without data could be mistaken for the first start of a new store.
        """
        slot.start_failed(now_ms)
        self._waiting.add(slot.spec.name)
        if now_ms - self._last_reports.get(missing_data, -MISSING_DATA_LOG_MS) >= MISSING_DATA_LOG_MS:
            self._last_reports[missing_data] = now_ms
            self._log(processes.PROCESS_DATA_MISSING, child=slot.spec.name, cause=missing_data)

    def _check_ready(self, now_ms: int) -> None:
        """Check whether the node is ready. Log the reason if it takes long."""
        reason = self._why_not_ready()
        if reason is None:
            self.phase = Phase.SERVING
            self._on_ready(clocks.monotonic_ms() - self._began_ms)
            return
        self._next_check_ms = clocks.monotonic_ms() + READY_POLL_MS
        if now_ms >= self._next_warning_ms:
            self._next_warning_ms = now_ms + READY_WARNING_MS
            self._log(processes.NOT_READY, seconds=(now_ms - self._began_ms) // 1000, cause=reason)

    # ---- ended children and signals ----

    def _kill_hanging_routers(self, now_ms: int) -> None:
        """Kill the routers that hang. They are restarted like any child that has ended."""
        if self._hanging_routers is None:
            return
        hanging = self._hanging_routers.check(now_ms, self._children.pids())
        for slot in self._children.slots:
            if slot.child is not None and slot.child.pid in hanging:
                self._log(processes.ROUTER_KILLED, child=slot.spec.name)
                slot.child.signal(signal.SIGKILL)

    def _on_end(self, slot: ChildSlot, code: int) -> None:
        how = describe_exit(code)
        if -code in _CRASHES:
            self._on_crash(slot.spec)
        is_killed = code == -signal.SIGKILL
        if is_killed and self._status and self._status.memory.explains_kill(slot.spec.name, clocks.boot_ms()):
            self._log(processes.OUT_OF_MEMORY, child=slot.spec.name, remedy=MEMORY_REMEDY)
        self._decide_on_end(slot, code, how)
        if self._status is not None:
            self._status.child_ended(slot, how, expected=self.phase in (Phase.DRAINING, Phase.LEAVING))

    def _decide_on_end(self, slot: ChildSlot, code: int, how: str) -> None:
        if self.phase in (Phase.DRAINING, Phase.LEAVING):
            if code not in (0, -signal.SIGTERM, -signal.SIGKILL):
                self._log(processes.PROCESS_STOP_FAILED, child=slot.spec.name, exit=how)
            return
        now_ms = clocks.monotonic_ms()
        if self._missing_data(slot.spec):
            self._log(processes.PROCESS_ENDED_WITHOUT_DATA, child=slot.spec.name, exit=how)
            slot.start_at_ms = now_ms
            return
        if code == CHILD_OTHER_CODE and self._code_changes is not None:
            self._code_changes.child_has_other_code = True
            slot.start_failed(now_ms)
            return
        give_up = slot.plan_restart(now_ms, code, node_was_ready=self.phase is Phase.SERVING)
        if give_up is not None:
            if code == EXIT_RETIRED and slot.spec.name == "manifest":
                self._log(processes.STORE_RETIRED)
            elif code == CHILD_OUTDATED:
                self._log(processes.NODE_OUTDATED)
            else:
                self._log(processes.NODE_FAILED, child=slot.spec.name, exit=how)
            self._stop_children(give_up.exit_code, now_ms + STOP_MS)
            return
        assert slot.start_at_ms is not None
        self._log(processes.PROCESS_ENDED, child=slot.spec.name, exit=how, wait_ms=slot.start_at_ms - now_ms)

    def _on_signal(self, number: signal.Signals) -> None:
        if number == signal.SIGTERM or number == signal.SIGINT:
            self._on_stop(number)
        elif number == signal.SIGHUP:
            self._on_reload()
            self._children.signal_all(signal.SIGHUP)
        elif number == signal.SIGUSR1:
            self._write("".join(traceback.format_stack()))
            self._children.signal_all(signal.SIGUSR1)

    def _on_stop(self, number: signal.Signals) -> None:
        if self.phase is Phase.STARTING:
            # The node may have become ready since the last check. If so, it must transfer its leaderships before it
            # stops.
            self._check_ready(clocks.monotonic_ms())
        deadline_ms = clocks.monotonic_ms() + self._drain_timeout_ms
        if self.phase is Phase.SERVING:
            self._log(processes.DRAIN_BEGUN, signal=number.name, timeout_s=self._drain_timeout_ms / 1000)
            self._drain(EXIT_FINE, deadline_ms)
        elif self.phase is Phase.STARTING:
            self._log(processes.START_CANCELLED, signal=number.name)
            self._stop_children(EXIT_FINE, min(deadline_ms, clocks.monotonic_ms() + STOP_MS))
        elif self._exit_code == CHILD_OTHER_CODE:
            self._log(processes.RESTART_CANCELLED, signal=number.name)
            self._exit_code = EXIT_FINE
        elif number == signal.SIGINT:
            self._log(processes.STOP_FORCED)
            self._exit_code = EXIT_INTERRUPTED
            self._kill_at_ms = clocks.monotonic_ms()

    def _drain(self, exit_code: int, kill_at_ms: int) -> None:
        """Tell the gateway and the manifest to end. The other children follow when the manifest has ended."""
        self._begin_stop(Phase.DRAINING, exit_code, kill_at_ms)

    def _stop_children(self, exit_code: int, kill_at_ms: int) -> None:
        """Tell every child to end."""
        if self.phase is not Phase.LEAVING:
            self._begin_stop(Phase.LEAVING, exit_code, kill_at_ms)

    def _begin_stop(self, phase: Phase, exit_code: int, kill_at_ms: int) -> None:
        self.phase = phase
        self._exit_code = exit_code
        self._kill_at_ms = kill_at_ms
        self._children.cancel_starts()
        now_ms = clocks.monotonic_ms()
        self._gateway_due_ms = now_ms + int((kill_at_ms - now_ms) * GATEWAY_SHARE)
        _terminate(self._children.of_kind("gateway"))
        self._stop_after_gateway(now_ms)

    def _stop_after_gateway(self, now_ms: int) -> None:
        """Tell the children of this phase to end, once the gateway has ended or has used its time."""
        due_ms = self._gateway_due_ms
        if due_ms is not None and (now_ms >= due_ms or not self._children.of_kind("gateway")):
            self._gateway_due_ms = None
            _terminate(self._children.of_kind("manifest") if self.phase is Phase.DRAINING else self._children.running())

    def _kill(self, now_ms: int) -> None:
        for slot in self._children.running():
            self._log(processes.PROCESS_KILLED, child=slot.spec.name)
        self._children.signal_all(signal.SIGKILL)
        self._kill_at_ms = now_ms + STOP_MS


def _terminate(slots: Sequence[ChildSlot]) -> None:
    for slot in slots:
        assert slot.child is not None
        slot.child.signal(signal.SIGTERM)


def describe_exit(code: int) -> str:
    """How a child has ended. A negative code is the number of a signal."""
    if code >= 0:
        return f"code {code}"
    try:
        return signal.Signals(-code).name
    except ValueError:  # most real-time signals have no name
        return f"signal {-code}"
