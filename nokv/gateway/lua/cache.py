"""Keeps scripts for EVALSHA. Each user has its own, so SCRIPT EXISTS and SCRIPT FLUSH do not concern other users."""

from collections import Counter, OrderedDict, defaultdict
from hashlib import sha1
from typing import Final

import nokv
from nokv.gateway.arguments import CommandError

SCRIPT_BYTES_MAX: Final = 4 << 20
CACHE_BYTES_MAX: Final = 64 << 20
"""Beyond this size, the user with the most loses its least recently used script. Clients load it after NOSCRIPT."""
TRACE_BYTES_MAX: Final = 8 << 10
"""Memory for `Script.trace`. Each script counts with it."""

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
        """The first commands of the last run. A number stands for that word of the EVAL request."""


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

    def __init__(self) -> None:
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

    def flush(self, user: str) -> None:
        """Forget the scripts of a user."""
        self._scripts.pop(user, None)
        self._bytes.pop(user, None)
