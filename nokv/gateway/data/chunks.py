"""Stores an element that exceeds a value of the store as several chunks. Collections see only whole elements.

    prefix subkey                               POINTER generation size chunk_size
    prefix CHUNKS hex(subkey) "." digest at     the bytes from the offset `at` on

- The generation is random and no command shows it, so a client cannot write an element that looks like a pointer.
- Chunks have the order of their elements. So a range of elements has one range of chunks, which a sweep can remove.
- If a transaction changes an element that it has read, it writes only the chunks that differ.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from hashlib import blake2b
from typing import Final

from nokv.client.errors import UsageError
from nokv.client.limits import Limits
from nokv.client.results import KV
from nokv.gateway.data.layout import DIGEST_BYTES, GENERATION_BYTES, MARK
from nokv.proto.key_text import escaped

CHUNKS: Final = b"\xfe"
"""The first byte of the subkeys of chunks. The subkeys of the elements of all types sort below this byte."""
POINTER: Final = MARK + b"chunks"
CHUNK_BYTES: Final = 64 << 10
PAGE_CHUNKS: Final = 16
"""Maximum number of chunks in one read. It is small because other connections wait while the gateway handles them."""
ORDERED_BYTES: Final = 48
"""Only this many bytes of an element's subkey decide the order of its chunks.

That is enough, because the bounds that `Collection.discard` gets are shorter.
"""


def fits(size_bytes: int, limits: Limits) -> bool:
    """Whether a string or an element is stored as one value."""
    return size_bytes <= limits.value_bytes_max


def with_chunks(ranges: Sequence[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Ranges of subkeys, and the ranges that have the chunks of their elements."""
    return [*ranges, *((_position(start), _position(end)) for start, end in ranges)]


def before_chunks(end: bytes) -> bytes:
    """The end of a range of stored keys of a collection, without its chunks."""
    return min(end, _prefix(end) + CHUNKS)


def chunks_of(key: bytes, stored: bytes | None) -> dict[bytes, slice]:
    """Map the key of each chunk of an element to its slice of the element.

    The result is empty if the stored value is not a pointer to chunks.
    """
    if not stored or not stored.startswith(POINTER) or stored[:-8] != _pointer_head(key):
        return {}
    prefix = _prefix(key)
    size_bytes = int.from_bytes(stored[-8:-4])
    step = int.from_bytes(stored[-4:])
    subkey = key[len(prefix) :]
    first = prefix + _position(subkey) + b"." + blake2b(subkey, digest_size=DIGEST_BYTES).digest()
    offsets = range(0, size_bytes, step or 1)[: 1 << 16]  # a damaged pointer must not take all memory
    return {first + at.to_bytes(4): slice(at, at + step) for at in offsets}


class Chunks:
    """Translates between elements and the stored values of one snapshot, which `read` returns."""

    def __init__(self, read: Callable[[Sequence[bytes]], Awaitable[Mapping[bytes, bytes | None]]]) -> None:
        self._read: Final = read
        self._joined: Final[dict[bytes, bytes]] = {}

    async def join(self, key: bytes, stored: bytes) -> bytes:
        """The element with this stored value. Raises NokvError."""
        if not (keys := list(chunks_of(key, stored))):
            return stored
        parts: list[bytes] = []
        for at in range(0, len(keys), PAGE_CHUNKS):
            page = keys[at : at + PAGE_CHUNKS]
            parts += filter(None, map((await self._read(page)).get, page))
            if len(parts) < at + len(page):
                raise UsageError(f"a value of the key {escaped(key.partition(MARK)[0]):.80} lacks a chunk: restore it")
        self._joined[key] = b"".join(parts)
        return self._joined[key]

    async def join_values(self, values: Mapping[bytes, bytes | None]) -> dict[bytes, bytes | None]:
        """`join` for the result of a read."""
        return {key: value and await self.join(key, value) for key, value in values.items()}

    async def join_pairs(self, pairs: Sequence[KV]) -> list[KV]:
        """`join` for the result of a scan."""
        return [KV(key, await self.join(key, value)) for key, value in pairs]

    async def split(self, changes: dict[bytes, bytes | None], limits: Limits, *, had_chunks: bool) -> None:
        """Turn changes of elements into changes of stored keys."""
        stored = await self._read(list(changes)) if had_chunks and changes else {}
        for key, value in list(changes.items()):
            old_chunks = chunks_of(key, stored.get(key))
            old = self._joined.get(key)
            changes.update(dict.fromkeys(old_chunks))
            if value is None or fits(len(value), limits):
                continue
            step = min(CHUNK_BYTES, limits.value_bytes_max)
            changes[key] = _pointer_head(key) + len(value).to_bytes(4) + step.to_bytes(4)
            for chunk, part in chunks_of(key, changes[key]).items():
                changes[chunk] = value[part]
                if old and chunk in old_chunks and old[old_chunks[chunk]] == changes[chunk]:
                    del changes[chunk]


def _prefix(key: bytes) -> bytes:
    return key[: key.index(MARK) + len(MARK) + GENERATION_BYTES]


def _pointer_head(key: bytes) -> bytes:
    return POINTER + _prefix(key)[-GENERATION_BYTES:]


def _position(subkey: bytes) -> bytes:
    return CHUNKS + subkey[:ORDERED_BYTES].hex().encode()
