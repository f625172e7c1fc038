"""The connections of a copy. Each key is handled by a coroutine, and `together` sends the commands of many coroutines
in one pipeline."""

import os
import re
import types
from collections.abc import Coroutine, Generator, Iterable, Sequence
from typing import Any, Final

from redis import exceptions
from redis.connection import Connection, parse_url

from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_DENIED, EXIT_UNREACHABLE, EXIT_USAGE

Command = Sequence[bytes]
TIMEOUT_S: Final = 60
"""Timeout of a socket. It is longer than the time for which a gateway waits for its cluster."""
_RAW_REPLIES: Final = {"protocol": 2, "decode_responses": False}
_URL: Final = re.compile(r"(rediss?://([^/?#]*@)?[^/?#@]+(/\d*)?|unix://([^/?#]*@)?/[^?#@]+)(\?[^#@]*)?")
"""The accepted URLs. This check is stricter than redis-py, which mistakes a part of an unescaped password for the
address, and shows that part in errors."""


class CopyError(Exception):
    """The copy cannot start or continue."""

    def __init__(self, message: str, exit_code: int = EXIT_USAGE) -> None:
        super().__init__(message)
        self.exit_code: Final = exit_code


class BusyError(CopyError):
    """A temporary failure, after which the connection is still usable."""


class RefusedError(Exception):
    """A failure that concerns only one key."""


class Server:
    """A connection to the source or the target. Messages name the server by its `role` and never by its URL.

    A broken connection is not opened again, because the cursors of SCAN would skip keys of a restarted Redis.
    """

    def __init__(self, role: str, url: str, password: str | None = None) -> None:
        self.role: Final = role
        try:
            given = parse_url(url if _URL.fullmatch(url) else "")  # type: ignore[no-untyped-call]
            options = {"password": password, "socket_timeout": TIMEOUT_S} | given | _RAW_REPLIES
            self.database: Final[int | None] = options.pop("db", None)
            self.connection: Final[Any] = options.pop("connection_class", Connection)(**options)
        except ValueError, TypeError, exceptions.RedisError:
            form = "redis://[USER:PASSWORD@]HOST:PORT[/DB], rediss://... or unix:///PATH"
            raise CopyError(f"the URL of the {role} is invalid: use {form}, and percent-encode the password") from None
        # Check the files here, because redis-py would report an unreadable file as a failed connection.
        for name in "ssl_ca_certs", "ssl_certfile", "ssl_keyfile":
            if name in given and not os.access(given[name], os.R_OK):
                raise CopyError(f"{name} in the URL of the {role} names a file that cannot be read")

    def send(self, commands: Sequence[Command]) -> list[Any]:
        """The replies to a pipeline, with a RefusedError for each refused command. Raises CopyError."""
        packed = [b"*%d\r\n" % len(one) + b"".join([b"$%d\r\n%b\r\n" % (len(w), w) for w in one]) for one in commands]
        replies = []
        try:
            self.connection.send_packed_command([b"".join(packed)])
            for _ in commands:
                try:
                    replies.append(self.connection.read_response())
                except exceptions.ResponseError as error:
                    replies.append(self._translated(error))
        except exceptions.RedisError as error:
            code = EXIT_DENIED if isinstance(error, exceptions.AuthenticationError) else EXIT_UNREACHABLE
            # Cut off the arguments, because a server that does not know AUTH repeats the password in its error.
            text = str(error).partition(", with args")[0]
            raise CopyError(f"the connection to the {self.role} failed: {text}", code) from None
        for reply in replies:
            if isinstance(reply, CopyError):
                raise reply
        return replies

    def _translated(self, error: Exception) -> Exception:
        text = f"the {self.role} replies: {error}"
        if isinstance(error, exceptions.TryAgainError | exceptions.ClusterDownError) or "may have been applied" in text:
            return BusyError(text, EXIT_UNREACHABLE)
        if isinstance(error, exceptions.NoPermissionError):
            return CopyError(text, EXIT_DENIED)
        return CopyError(text, EXIT_DEGRADED) if isinstance(error, exceptions.OutOfMemoryError) else RefusedError(text)

    def call(self, *command: bytes) -> Any:
        """The reply to a command that must succeed. Raises CopyError."""
        if isinstance(reply := self.send([command])[0], RefusedError):
            raise CopyError(str(reply))
        return reply

    @types.coroutine
    def ask(self, *commands: Command) -> Generator[Any, list[Any], list[Any]]:
        """The replies to commands. Only coroutines that `together` runs may await this method. Raises RefusedError."""
        replies = yield self, commands
        for reply in replies:
            if isinstance(reply, RefusedError):
                raise reply
        return replies


def together(jobs: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run coroutines that await only `Server.ask`, until all of them have ended.

    This is a small scheduler without an event loop, which works in rounds. In each round, every coroutine runs until
    its next `ask`, which yields a server and commands. The scheduler sends all commands for the same server in one
    pipeline, and waits for the replies. The next round resumes each coroutine with the replies to its own commands.
    """
    ready: dict[Coroutine[Any, Any, None], Any] = dict.fromkeys(jobs)
    while ready:
        asked: dict[Server, dict[Any, Sequence[Command]]] = {}
        for job, result in ready.items():
            try:
                server, commands = job.send(result)
            except StopIteration:
                continue
            asked.setdefault(server, {})[job] = commands
        ready = {}
        for server, waiting in asked.items():
            replies = iter(server.send([one for commands in waiting.values() for one in commands]))
            ready |= {job: [next(replies) for _ in commands] for job, commands in waiting.items()}
