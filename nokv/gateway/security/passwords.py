"""Hashes passwords with scrypt (RFC 7914), and verifies them without delaying the commands of other connections.

A hash is stored as `scrypt$LOG2_N$R$P$SALT$KEY`, with salt and key in hexadecimal digits.

- One hash is computed at a time, on a thread. So attempts take at most one core and the memory of one hash.
- Client hosts take turns, so a host that guesses passwords delays a login from another host by one hash.
- Results are remembered, because programs open many connections with the same password. The attempts of one host for
  one user are answered in order. Otherwise a host could guess quickly, by sending many passwords and seeing which of
  them is answered at once.
- An attempt for an unknown user takes as long as one for a known user.
"""

import asyncio
import hashlib
import hmac
import re
import secrets
from collections import OrderedDict
from collections.abc import Hashable
from contextlib import AsyncExitStack
from typing import Final
from weakref import WeakValueDictionary

PASSWORD_BYTES_MAX: Final = 1024
LOG2_N: Final = 15
"""The cost of new hashes: 32 MiB, and about 0.1 s of CPU time."""
MEMORY_BYTES_MAX: Final = 256 << 20
"""A stored hash whose parameters need more memory matches no password."""
RESULTS_MAX: Final = 4096
"""Number of results that are remembered. The least recently used result is dropped first."""

_BLOCK_SIZE: Final = 8
_SALT_BYTES: Final = 16
_KEY_BYTES: Final = 32
_HASH: Final = re.compile(r"scrypt\$([0-9]{1,2})\$([0-9]{1,2})\$([0-9])\$((?:[0-9a-f]{2})+)\$([0-9a-f]{64})")


def hash_password(password: bytes, *, log2_n: int = LOG2_N) -> str:
    """A new hash with a random salt. This blocks.

    Raises:
        ValueError: the password is empty, is too long, or contains a zero byte.
    """
    if not password:
        raise ValueError("the password is empty")
    if b"\0" in password:
        raise ValueError("the password contains a zero byte")
    if len(password) > PASSWORD_BYTES_MAX:
        raise ValueError(f"the password has more than {PASSWORD_BYTES_MAX} bytes")
    salt = secrets.token_bytes(_SALT_BYTES)
    return f"scrypt${log2_n}${_BLOCK_SIZE}$1${salt.hex()}${_key(password, salt, log2_n, _BLOCK_SIZE, 1).hex()}"


def matches(password: bytes, password_hash: str) -> bool:
    """Whether the hash was made from the password. An empty or invalid hash matches no password. This blocks."""
    parts = _HASH.fullmatch(password_hash)
    if parts is None or b"\0" in password:  # refuse zero bytes, because scrypt ignores them at the end of a password
        _key(password, bytes(_SALT_BYTES), LOG2_N, _BLOCK_SIZE, 1)  # take as long as for a wrong password
        return False
    try:
        key = _key(password, bytes.fromhex(parts[4]), int(parts[1]), int(parts[2]), int(parts[3]))
    except ValueError, TypeError, OverflowError:  # Python or OpenSSL refuses the parameters
        return False
    return hmac.compare_digest(key.hex(), parts[5])


def _key(password: bytes, salt: bytes, log2_n: int, r: int, p: int) -> bytes:
    return hashlib.scrypt(password, salt=salt, n=1 << log2_n, r=r, p=p, maxmem=MEMORY_BYTES_MAX, dklen=_KEY_BYTES)


class PasswordChecker:
    """Verifies the passwords of all connections. The class is for one event loop only."""

    def __init__(self) -> None:
        self._secret: Final = secrets.token_bytes(_KEY_BYTES)
        self._results: Final[OrderedDict[bytes, bool]] = OrderedDict()
        """The results of earlier attempts.

        Each is stored under an HMAC of the attempt, so no password stays in memory.
        """
        self._queues: Final[WeakValueDictionary[Hashable, asyncio.Lock]] = WeakValueDictionary()
        self._hashing: Final = asyncio.Lock()

    async def check(self, user: bytes, password: bytes, password_hash: str, *, host: str, wait_s: float) -> bool:
        """Whether the password matches the hash of the user.

        Raises:
            TimeoutError: other attempts have taken `wait_s` seconds.
        """
        parts = (user, password, password_hash.encode())
        attempt = hmac.digest(self._secret, b"".join(b"%d:%b" % (len(part), part) for part in parts), "sha256")
        async with AsyncExitStack() as turns:
            async with asyncio.timeout(wait_s):
                await turns.enter_async_context(self._queue((host, user)))
                if attempt in self._results:
                    self._results.move_to_end(attempt)
                    return self._results[attempt]
                await turns.enter_async_context(self._queue(host))
                await turns.enter_async_context(self._hashing)
            result = self._results[attempt] = await asyncio.to_thread(matches, password, password_hash)
            if len(self._results) > RESULTS_MAX:
                self._results.popitem(last=False)
            return result

    def _queue(self, name: Hashable) -> asyncio.Lock:
        return self._queues.setdefault(name, asyncio.Lock())
