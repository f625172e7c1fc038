"""What the kernel knows about a TCP connection.

The Redis gateway needs this state to tell which commands their clients have abandoned. Only Linux reports all of it, so
there is no gateway elsewhere, and the portable functions for it raise OSError.
"""

import errno
import os
import select
import socket
import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from nokv.system import IS_LINUX
from nokv.system.host import read_kernel_file

REPORTS_STATE: Final = IS_LINUX

if sys.platform == "linux" and IS_LINUX:
    import fcntl
    import termios

    def info(connection: socket.socket, size_bytes: int) -> bytes:
        """The first bytes of Linux's `tcp_info`. Raises OSError."""
        return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, size_bytes)

    def has_peer_closed(fd: int) -> bool:
        """Whether the peer has closed its sending side. The kernel knows that before the preceding data are read."""
        poll = select.poll()
        poll.register(fd, select.POLLRDHUP)
        return bool(poll.poll(0))

    def has_unacknowledged(fd: int) -> bool:
        """Whether the peer's machine has not acknowledged all sent bytes. Raises OSError."""
        return any(fcntl.ioctl(fd, termios.TIOCOUTQ, bytes(4)))

    def opener_of(source_port: int, target_port: int, pids: Iterable[int]) -> int:
        """Which of these processes has opened the connection between two ports of 127.0.0.1; 0 if none has."""
        ports = f"{source_port:04X}", f"{target_port:04X}"
        # The second and third fields are the addresses, and the tenth is the inode, see proc(5).
        rows = map(str.split, read_kernel_file("/proc/net/tcp").split("\n")[1:])
        names = {f"socket:[{row[9]}]" for row in rows if (row[1][-4:], row[2][-4:]) == ports}
        return next((pid for pid in pids if not names.isdisjoint(_open_files(pid))), 0)

    def _open_files(pid: int) -> list[str]:
        names = []
        with suppress(OSError):  # the process has ended
            for fd in os.listdir(f"/proc/{pid}/fd"):
                with suppress(OSError):  # the process has closed the descriptor meanwhile
                    names.append(os.readlink(f"/proc/{pid}/fd/{fd}"))
        return names

else:
    import psutil

    _UNSUPPORTED: Final = errno.ENOTSUP, "this system does not report the state of TCP connections"

    def info(connection: socket.socket, size_bytes: int) -> bytes:
        raise OSError(*_UNSUPPORTED)

    def has_peer_closed(fd: int) -> bool:
        raise OSError(*_UNSUPPORTED)

    def has_unacknowledged(fd: int) -> bool:
        raise OSError(*_UNSUPPORTED)

    def opener_of(source_port: int, target_port: int, pids: Iterable[int]) -> int:
        for pid in pids:
            with suppress(psutil.Error):
                for one in psutil.Process(pid).net_connections("tcp4"):
                    if one.laddr and one.raddr and (one.laddr.port, one.raddr.port) == (source_port, target_port):
                        return pid
        return 0
