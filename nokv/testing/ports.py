"""Reserved ports for test clusters, also while a node is down between a kill and its restart.

Ports from bind(0) are ephemeral: while the node is down, any outgoing connection of the machine may take them. So ports
come from a range below the ephemeral one. A lock file reserves each port until the lease is closed, so parallel test
processes never choose the same port.
"""

import fcntl
import os
import tempfile
from pathlib import Path
from random import SystemRandom
from typing import Final

from nokv.runtime.ports import bind

PORT_MIN: Final = 12_000
PORT_MAX: Final = 30_000
PORT_STEP: Final = 4
"""Distance between two ports: a node's HTTP port is its client port plus two, and must not belong to another node."""
ATTEMPTS_MAX: Final = 2000


class PortLease:
    """Free TCP ports on 127.0.0.1, reserved until `close`."""

    def __init__(self, count: int) -> None:
        """Reserve `count` ports.

        Raises:
            OSError: not enough ports are free.
        """
        self._directory = Path(tempfile.gettempdir()) / f"nokv-ports-{os.getuid()}"
        self._directory.mkdir(mode=0o700, exist_ok=True)
        self._handles: dict[int, int] = {}
        random = SystemRandom()
        for _ in range(ATTEMPTS_MAX):
            if len(self._handles) == count:
                break
            self._try(random.randrange(PORT_MIN, PORT_MAX, PORT_STEP))
        if len(self._handles) < count:
            self.close()
            raise OSError(f"cannot find {count} free ports between {PORT_MIN} and {PORT_MAX}")
        self.ports = tuple(self._handles)

    def close(self) -> None:
        """Release the ports. May be called again."""
        for port, handle in self._handles.items():
            (self._directory / str(port)).unlink(missing_ok=True)
            os.close(handle)
        self._handles.clear()

    def _try(self, port: int) -> None:
        if port in self._handles:
            return
        path = self._directory / str(port)
        handle = os.open(path, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(handle)
            return
        if is_free(port) and path.exists():
            self._handles[port] = handle
        else:
            os.close(handle)


def is_free(port: int, host: str = "127.0.0.1") -> bool:
    """Whether a listener can use this port now."""
    try:
        bind((host, port)).close()
    except OSError:
        return False
    return True
