"""Starts, limits and ends the processes that run scripts. A process runs one script at a time, and serves one user for
its whole life, so that even a fault in Lua does not show the data of another user.

Each message begins with its length in four bytes. The gateway sends RESP: a task, or the answer to a question. The
child sends a MessagePack array, whose first element is `result` or the name of a question. A *question* is a request of
the child to the gateway, for example to execute a `redis.call`.
"""

import asyncio
import os
import socket
import subprocess
import sys
import weakref
from collections.abc import Awaitable, Callable
from contextlib import suppress
from importlib.util import find_spec
from math import inf
from pathlib import Path
from time import monotonic
from typing import Any, Final, NamedTuple

import msgspec

import nokv
from nokv.gateway.arguments import CommandError
from nokv.gateway.fairness.share import Share
from nokv.gateway.lua.cache import Script, sha_of
from nokv.gateway.resp import ErrorReply, Members, Reply, Status, Text, encode_parts
from nokv.system.processes import cpu_s

PROCESSES_MAX: Final = 16
"""Maximum number of Lua processes of a gateway.

A user gets a further process only while more processes are free than the user already has. So one user takes at most
half of them.
"""
MEMORY_BYTES_MAX: Final = 64 << 20
"""Memory for Lua in one process, and so the maximum size of a message."""
SCRIPT_MS_MAX: Final = 1500
"""The CPU time that one script may use.

It is half the time limit of a request, so that commands which wait behind an endless script can still succeed.
"""
KEY_S: Final = 0.0005
"""Further CPU time for each stored key that the transaction reads or changes. Passing a command from Lua to the gateway
takes up to 0.1 ms."""
CHECK_S: Final = 0.05
RECEIVE_BYTES: Final = 64 << 10


class Answer(NamedTuple):
    """The reply to a question of a script, and the protocol version in which the script expects it."""

    reply: Reply
    protocol: int


Answerer = Callable[[bytes, list[bytes]], Awaitable[Answer]]
"""Gets a question of a script and its arguments."""


def _stopped(reason: str) -> nokv.LimitError:
    """The error for a script that did not finish. After a LimitError, a batch runs again without the script."""
    error = nokv.LimitError("script", 0, 0)
    error.args = (reason,)
    return error


def _out_of_memory() -> nokv.LimitError:
    return _stopped(f"the script needs more memory than script_memory_bytes_max, which is {MEMORY_BYTES_MAX}")


def _extension(code: int, data: memoryview) -> Reply:
    """The replies for which MessagePack has no type; see replies.lua."""
    if code == ord("~"):
        return Members(msgspec.msgpack.decode(data, ext_hook=_extension))
    if code == ord("="):
        return Text(data)
    text = str(data, "utf-8", "replace").replace("\r", " ").replace("\n", " ")
    return Status(text) if code == ord("+") else ErrorReply(text)


def _end(child: subprocess.Popen[bytes], connection: socket.socket) -> None:
    child.kill()
    child.wait()
    connection.close()


class _Process:
    """One child process."""

    def __init__(self, user: str, lupa_path: Path) -> None:
        self.user: Final = user
        self._socket, other = socket.socketpair()
        environment = {name: os.environ[name] for name in ("LD_LIBRARY_PATH", "PYTHONHOME") if name in os.environ}
        with other:
            self.child: Final = subprocess.Popen(
                [sys.executable, "-SPB", str(Path(__file__).with_name("child.py")), str(MEMORY_BYTES_MAX)],
                stdin=other.fileno(),
                stdout=other.fileno(),
                env={**environment, "PYTHONPATH": str(lupa_path)},
                process_group=0,  # a separate group, so that Ctrl-C reaches only the gateway
            )
        self._socket.setblocking(False)
        self.close: Final = weakref.finalize(self, _end, self.child, self._socket)
        self._is_new = True
        self._end_error: Exception = _stopped("the Lua process has crashed: the script had no effect")
        self._sent_s = inf
        """When the gateway began to wait for the child's next message. It is infinite while the gateway does not
        wait."""

    def kill(self, error: Exception) -> None:
        self._end_error = error
        self.child.kill()
        # Wait until the child is dead. Its result may still arrive, and the next script must not take this process.
        self.child.wait()

    def _cpu_s(self) -> float:
        return cpu_s(self.child.pid)

    async def run(
        self, script: Script, task: Reply, answer: Answerer | None, share: Share, wait_s: float, keys: Callable[[], int]
    ) -> Reply:
        """Send a task, and answer questions until the result arrives. After an exception the process is unusable."""
        # Wait until the process has started, so that its start does not count as CPU time of the script.
        if self._is_new:
            async with asyncio.timeout(wait_s):
                await self._exchange(b"")
            self._is_new = False
        loop = asyncio.get_running_loop()
        limit_s = self._cpu_s() + SCRIPT_MS_MAX / 1000
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            timer = loop.call_later(CHECK_S, check)
            if self._cpu_s() > limit_s + keys() * KEY_S:
                text = f"the script ran longer than script_ms_max, which is {SCRIPT_MS_MAX}, and had no effect"
                self.kill(_stopped(text))
            elif monotonic() > self._sent_s + wait_s:
                self.kill(TimeoutError())

        timer = loop.call_later(CHECK_S, check)
        try:
            return await self._converse(script, task, answer, share)
        finally:
            timer.cancel()

    async def _converse(self, script: Script, reply: Reply, answer: Answerer | None, share: Share) -> Reply:
        protocol = 2
        while True:
            message = bytearray()
            time_slice = share.time_slice()
            for part in encode_parts([reply], protocol):
                message += part
                if len(message) > MEMORY_BYTES_MAX:
                    raise _out_of_memory()
                if time_slice.is_over:
                    await time_slice.pause()
            self._sent_s = monotonic()
            name, *words = await self._exchange(len(message).to_bytes(4) + message)
            self._sent_s = inf
            if name == b"result":
                result: Reply = words[0]
                return result
            if name == b"memory":
                raise _out_of_memory()
            if name == b"source":
                reply = script.source
            elif name == b"sha1":
                reply = sha_of(words[0])
            else:
                assert answer is not None, "compiling asks for nothing else"
                reply, protocol = await answer(name, words)

    async def _exchange(self, message: bytes) -> Any:
        loop = asyncio.get_running_loop()
        received = bytearray()
        # Read on after a failed send, because the child may have reported an error before it ended.
        with suppress(ConnectionError):
            await loop.sock_sendall(self._socket, message)
        await asyncio.sleep(0)  # let other tasks run, because receiving does not yield if the child is fast
        with suppress(ConnectionError):
            while chunk := await loop.sock_recv(self._socket, RECEIVE_BYTES):
                received += chunk
                # Lua stores equal strings once, so a message can be larger than the memory of the script.
                if (size_bytes := int.from_bytes(received[:4])) > MEMORY_BYTES_MAX:
                    raise _out_of_memory()
                if len(received) >= 4 + size_bytes:
                    try:
                        return msgspec.msgpack.decode(memoryview(received)[4:], ext_hook=_extension)
                    except (msgspec.DecodeError, TypeError) as error:  # such as a map that is the key of a map
                        raise _stopped(f"the reply of the script is invalid: {error}") from None
        raise self._end_error


class LuaPool:
    """The processes of a gateway. They start on demand, and end with this object or with the gateway's process."""

    def __init__(self) -> None:
        spec = find_spec("lupa")
        self._lupa_path: Final = Path(spec.origin).parents[1] if spec is not None and spec.origin else None
        self._idle: Final[list[_Process]] = []
        self._busy: Final[list[_Process]] = []
        self._released: Final = asyncio.Event()

    async def run(
        self,
        user: str,
        share: Share,
        left_s: float,
        script: Script,
        inputs: list[Reply],
        answer: Answerer | None = None,
        used_keys: Callable[[], int] = int,
    ) -> Reply:
        """Run a script with `inputs`, which are KEYS, ARGV and a random seed.

        If `inputs` is empty, the script is only compiled. `left_s` limits each wait for the process. `used_keys`
        returns the number of keys that the transaction has used. Each key gives the script KEY_S more CPU time.

        Raises:
            CommandError: lupa is not installed.
            NokvError: the script was stopped, so its changes must not be committed.
        """
        process = await self._take(user, left_s / 2)
        try:
            reply = await process.run(script, [script.sha, *inputs], answer, share, left_s, used_keys)
        except BaseException as error:
            process.close()
            if type(error) is TimeoutError:
                raise nokv.TimeoutError("the deadline passed during the script, which had no effect") from None
            raise
        finally:
            self._busy.remove(process)
            self._released.set()
        self._idle.append(process)
        return reply

    def kill(self, user: str) -> bool:
        """Stop the oldest running script of a user. Returns whether there is one."""
        for process in self._busy:
            if process.user == user:
                process.kill(_stopped("Script killed by user with SCRIPT KILL..."))
                return True
        return False

    async def _take(self, user: str, wait_s: float) -> _Process:
        if self._lupa_path is None:
            raise CommandError("ERR this script needs Lua: run pip install 'nokv[redis]' and restart the gateway")
        try:
            async with asyncio.timeout(wait_s):
                while sum(one.user == user for one in self._busy) >= PROCESSES_MAX - len(self._busy):
                    self._released.clear()
                    await self._released.wait()
        except TimeoutError:
            raise nokv.BusyError("too many scripts are running: this script was not executed") from None
        process = next((one for one in reversed(self._idle) if one.user == user and one.child.poll() is None), None)
        if process is not None:
            self._idle.remove(process)
        else:
            if len(self._idle) + len(self._busy) >= PROCESSES_MAX:
                self._idle.pop(0).close()
            try:
                process = _Process(user, self._lupa_path)
            except OSError as error:
                raise nokv.BusyError(f"cannot start a Lua process: {error.strerror}") from None
        self._busy.append(process)
        return process
