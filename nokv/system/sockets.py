"""What the sockets between the processes of a node, and the ports of its routers, can do on this system."""

import socket
import sys
from typing import Final

from nokv.system import IS_LINUX

UNIX_PATH_BYTES_MAX: Final = 107 if IS_LINUX else 103
"""The field sun_path has 108 bytes on Linux and 104 on macOS, of which one is the terminating zero."""

BALANCES_SHARED_PORTS: Final = IS_LINUX
"""Whether the kernel spreads new connections over the sockets that share a port. macOS gives them all to one socket."""

if sys.platform == "linux" and IS_LINUX:

    def unix_socket() -> socket.socket:
        """A new stream socket between processes."""
        return socket.socket(socket.AF_UNIX)

elif sys.platform != "win32":
    _BUFFER_BYTES: Final = 256 << 10
    """About the default of Linux. With the 8 KiB of macOS, a large message would need hundreds of passes."""

    def unix_socket() -> socket.socket:
        made = socket.socket(socket.AF_UNIX)
        try:
            for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):  # an accepted socket inherits them
                made.setsockopt(socket.SOL_SOCKET, option, _BUFFER_BYTES)
        except OSError:
            made.close()
            raise
        return made
