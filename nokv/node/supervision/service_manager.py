"""Reports the state of the node to the service manager (systemd) with the protocol of sd_notify(3).

The service manager then knows when the node is ready, does not stop it during a long recovery, and restarts it if one
of its processes hangs although the supervisor works.

Messages are datagrams with lines NAME=value to the socket $NOTIFY_SOCKET ("@" in front: an abstract socket). With
$WATCHDOG_USEC, the service manager expects WATCHDOG=1 within this time. The supervisor sends it unless a child hangs. A
child that has ended does not count as hanging, because the supervisor restarts it. A child that has written no status
yet does not count either, because it is still opening its data. In both cases, a restart of the whole node would
needlessly end the healthy processes.

- Without $NOTIFY_SOCKET nothing is sent. A service manager that does not listen is no error.
"""

import os
import socket
import time
from collections.abc import Container, Mapping, Sequence
from typing import Final

from nokv.status.status_file import StatusFileReader
from nokv.system import clocks

EXTEND_EVERY_MS: Final = 5_000
EXTEND_BY_US: Final = 30_000_000
"""Each message of a starting node extends its start timeout by this many microseconds. So the start times out after six
missed messages."""
LATE_MS: Final = 5_000
"""A running process counts as hanging if its status is older than this. Each process writes a status every second."""
PINGS: Final = 3
"""Watchdog messages in one watchdog interval, so that one late message does not cause a restart."""

_STARTING: Final = ("starting", "restarting")


class ServiceManager:
    """The connection to the service manager, if it started this node."""

    def __init__(self, environ: Mapping[str, str], run_dir: str, names: Sequence[str]) -> None:
        """`names` are the status files of the children that the watchdog checks."""
        self._address: Final = environ.get("NOTIFY_SOCKET", "")
        self._watchdog_ms: Final = watchdog_ms(environ, os.getpid()) if self._address else 0
        self._readers: Final = {name: StatusFileReader(run_dir, name) for name in names} if self._watchdog_ms else {}

        self._phase = ""
        self._next_ms = 0
        self.failed_sends = 0
        """Datagrams that could not be sent."""

    def set_phase(self, name: str) -> None:
        """Report a new phase of the node: starting, serving, draining, leaving or restarting."""
        if name == self._phase:
            return
        self._phase = name
        self._next_ms = 0
        if name == "serving":
            self._send(f"READY=1\nSTATUS=serving\nMAINPID={os.getpid()}")
        elif name in ("draining", "leaving"):
            self._send(f"STOPPING=1\nSTATUS={name}")
        # Do not send STOPPING=1: the service manager would wait for this process to end, but the node restarts within
        # the same process.
        elif name == "restarting":
            self._send(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}\nSTATUS={name}")
        else:
            self._send(f"STATUS={name}")

    def wait_ms(self, now_ms: int) -> int | None:
        """Time until the next message is due; None if no message is due before the next phase."""
        return max(0, self._next_ms - now_ms) if self._interval_ms() else None

    def tick(self, now_ms: int, running: Container[int] = ()) -> None:
        """Send what is due. `running` has the process ids of the children that run."""
        interval_ms = self._interval_ms()
        if not interval_ms or now_ms < self._next_ms:
            return
        self._next_ms = now_ms + interval_ms
        if self._phase in _STARTING:
            # The watchdog is already active if the node restarts in the same process, so send WATCHDOG=1 too.
            self._send(f"EXTEND_TIMEOUT_USEC={EXTEND_BY_US}" + ("\nWATCHDOG=1" if self._watchdog_ms else ""))
            return
        hanging = self.hanging(running) if self._phase == "serving" else []
        self._send(f"STATUS=not responding: {', '.join(hanging)}" if hanging else f"WATCHDOG=1\nSTATUS={self._phase}")

    def hanging(self, running: Container[int]) -> list[str]:
        """The children that run and have written a status since they were started, but not recently."""
        boot_ms = clocks.boot_ms()
        found = []
        for name, reader in self._readers.items():
            status = reader.read()
            if status is not None and status.pid in running and boot_ms - status.boot_ms > LATE_MS:
                found.append(name)
        return found

    def _interval_ms(self) -> int:
        """Time between two messages in this phase, or 0 if no messages are due."""
        if not self._address:
            return 0
        ping_ms = self._watchdog_ms // PINGS
        return min(EXTEND_EVERY_MS, ping_ms or EXTEND_EVERY_MS) if self._phase in _STARTING else ping_ms

    def _send(self, lines: str) -> None:
        if not self._address:
            return
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            try:
                sender.sendto(lines.encode(), socket.MSG_DONTWAIT, address)
            except OSError:
                self.failed_sends += 1  # the service manager restarts or does not exist; the node continues


def watchdog_ms(environ: Mapping[str, str], pid: int) -> int:
    """The watchdog interval in milliseconds; 0 if the service manager expects no messages from this process."""
    usec = environ.get("WATCHDOG_USEC", "")
    wanted = environ.get("WATCHDOG_PID", "")
    if not usec.isdigit() or (wanted and wanted != str(pid)):
        return 0
    return max(PINGS, int(usec) // 1000)
