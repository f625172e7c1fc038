"""Keeps scripts for EVALSHA.

Each user has separate scripts, so SCRIPT EXISTS and SCRIPT FLUSH do not concern other users.

SCRIPT LOAD also leaves a note for the other gateways. The subject of the note contains the user's number of flushes, so
SCRIPT FLUSH hides all earlier notes. EVAL leaves no note, because its clients send the text again after NOSCRIPT.
"""

from collections import Counter, OrderedDict, defaultdict
from hashlib import sha1
from typing import Final

import nokv
from nokv.gateway.arguments import CommandError
from nokv.gateway.notes import Notes

SCRIPT_BYTES_MAX: Final = 4 << 20
CACHE_BYTES_MAX: Final = 64 << 20
"""Beyond this size, the user with the most bytes loses its least recently used script.

Dropping a script is safe, because clients load the script again after the error NOSCRIPT.
"""
TRACE_BYTES_MAX: Final = 8 << 10
"""Memory for `Script.trace`. It is added to the size of each cached script."""
SHARED_BYTES_MAX: Final = 256 << 10
"""The largest script that is shared as a note.

A larger script would displace many notes of SCAN cursors from the memory of the nodes.
"""
SHARED_TTL_S: Final = 365 * 86_400.0
"""The notes of scripts live long, because programs load their scripts only once.

Nodes drop the oldest notes when they need the memory.
"""

_FLAGS: Final = frozenset({b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"})


def sha_of(text: bytes) -> bytes:
    """The name of a script."""
    return sha1(text).hexdigest().encode()


class Script:
    """A script. The constructor raises CommandError for an invalid `#!` line, and LimitError."""

    def __init__(self, text: bytes) -> None:
        if len(text) > SCRIPT_BYTES_MAX:
            raise nokv.LimitError("script_bytes_max", SCRIPT_BYTES_MAX, len(text))
        self.sha: Final = sha_of(text)
        self.flags: Final = _flags_of(text) if text.startswith(b"#!") else None
        self.source: Final = text if self.flags is None else text[text.index(b"\n") :]
        self.size_bytes: Final = len(text) + TRACE_BYTES_MAX
        self.trace: list[tuple[bytes | int, ...]] = []
        """The first commands of the last run. A number N stands for word N of the EVAL request."""


def _flags_of(text: bytes) -> frozenset[bytes]:
    line, newline, _ = text[:1024].partition(b"\n")
    if not newline:
        raise CommandError("ERR Invalid script shebang")
    engine, *options = line.split()
    if engine != b"#!lua":
        raise CommandError(f"ERR Unexpected engine in script shebang: {engine.decode(errors='replace')}")
    flags: list[bytes] = []
    for option in options:
        if not option.startswith(b"flags="):
            raise CommandError(f"ERR Unknown lua shebang option: {option.decode(errors='replace')}")
        flags += filter(None, option.removeprefix(b"flags=").split(b","))
    for flag in flags:
        if flag not in _FLAGS:
            raise CommandError(f"ERR Unexpected flag in script shebang: {flag.decode(errors='replace')}")
    return frozenset(flags)


class ScriptCache:
    """The scripts of all users."""

    def __init__(self, db: nokv.AsyncClient) -> None:
        self._notes: Final = Notes(db)
        self._all_notes: Final = Notes(db)
        """Reads the notes of all gateways, including this gateway.

        A `Notes` object reads only the notes of other authors, so this second author is needed to see what `_notes` has
        written.
        """
        self._scripts: Final[defaultdict[str, OrderedDict[bytes, Script]]] = defaultdict(OrderedDict)
        self._bytes: Final[Counter[str]] = Counter()

    def get(self, user: str, sha: bytes) -> Script | None:
        """Find a script, and record that it was used."""
        if (script := self._scripts[user].get(sha)) is not None:
            self._scripts[user].move_to_end(sha)
        return script

    def add(self, user: str, script: Script) -> None:
        """Keep a script that compiles."""
        if script.sha not in self._scripts[user]:
            self._scripts[user][script.sha] = script
            self._bytes[user] += script.size_bytes
        while self._bytes.total() > CACHE_BYTES_MAX:
            [(largest, _)] = self._bytes.most_common(1)
            self._bytes[largest] -= self._scripts[largest].popitem(last=False)[1].size_bytes

    def count(self, user: str) -> int:
        """The number of scripts of a user."""
        return len(self._scripts.get(user, ()))

    async def share(self, user: str, text: bytes) -> None:
        """Let other gateways find a script that compiles."""
        if len(text) <= SHARED_BYTES_MAX:
            await self._notes.write(await self._subject(user, sha_of(text)), text, SHARED_TTL_S)

    async def find(self, user: str, sha: bytes) -> Script | None:
        """Like `get`, but also finds the scripts that other gateways share."""
        if self.get(user, sha) is None and len(sha) == 40:
            for text in await self._notes.read(await self._subject(user, sha)):
                self.add(user, Script(text))
        return self.get(user, sha)

    async def _subject(self, user: str, sha: bytes) -> bytes:
        return b"script %b %d %b" % (sha, await self._flushes(user), user.encode())

    async def _flushes(self, user: str) -> int:
        return max(map(int, await self._all_notes.read(b"flushes " + user.encode())), default=0)

    async def flush(self, user: str) -> None:
        """Forget the scripts of a user. Other gateways keep only those that they have in their own cache."""
        await self._notes.write(b"flushes " + user.encode(), b"%d" % (await self._flushes(user) + 1), SHARED_TTL_S)
        self._scripts.pop(user, None)
        self._bytes.pop(user, None)
