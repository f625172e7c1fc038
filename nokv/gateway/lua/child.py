"""The program of a Lua process. Its standard input and output are a socket to the gateway, which main.lua uses itself.

It does not import nokv, so that it starts quickly. Its argument is the memory limit in bytes.
"""

import os
import resource
import select
import sys
from threading import Thread


def _exit_with_gateway() -> None:
    """End this process when the gateway closes the socket.

    This runs in a thread, because an endless script would never notice the close.
    """
    poll = select.poll()
    poll.register(0, select.POLLHUP)
    poll.poll()
    os._exit(0)


def main() -> None:
    """Load the Lua modules, give up new files and processes, and run scripts."""
    from lupa.lua51 import LuaRuntime

    lua = LuaRuntime(encoding=None, register_eval=False, register_builtins=False, max_memory=int(sys.argv[1]))
    path = os.fsencode(os.path.join(os.path.dirname(__file__), "?.lua"))
    serve = lua.execute("python = nil; package.path = ...; return require('main')", path)
    Thread(target=_exit_with_gateway, daemon=True).start()
    resource.setrlimit(resource.RLIMIT_NOFILE, (1, 1))  # not 0, because poll() needs a limit of at least 1
    for limit in (resource.RLIMIT_NPROC, resource.RLIMIT_CORE):
        resource.setrlimit(limit, (0, 0))
    serve()


if __name__ == "__main__":
    main()
