"""Finds the receivers of the frames in a message. Bodies are not decoded, and a message for one receiver is forwarded
without copying it.

`walk` reads each header once and stops at the first bytes that are not a frame.
"""

from collections.abc import Mapping, Sequence
from struct import Struct
from typing import Final, NamedTuple

from nokv.config import WORKERS_MAX
from nokv.proto.frame import HEADER, HEADER_BYTES, MAGIC, VERSION, Kind, Plane, plane_allows
from nokv.proto.replication.link import MANIFEST
from nokv.router.queues import LinkQueue

HELLO_BYTES_MAX: Final = 1024
"""Longest HELLO frame of another store. The frame must be small, because it is used as a dictionary key."""

PREFIX: Final = MAGIC + bytes((VERSION,))
FIELDS: Final = Struct(">3sB4xI4xQQ")
"""The fields of a header that the loops need: magic and version as one field, kind, length of the body, request id and
region id"""
assert FIELDS.size == HEADER_BYTES
assert FIELDS.unpack(HEADER.pack(MAGIC, VERSION, 7, 1, 2, 3, 4, 5)) == (PREFIX, 7, 2, 4, 5)

_body_bytes: Final = Struct(">8xI").unpack_from
_ANSWERED_HERE: Final = frozenset({Kind.HELLO, Kind.PING})

FROM_CLIENTS: Final = bytes(plane_allows(Plane.CLIENT, k) and k not in _ANSWERED_HERE for k in range(256))
FORWARDED_FOR_CLIENTS: Final = bytes(FROM_CLIENTS[k] and k != Kind.TSO for k in range(256))
"""FROM_CLIENTS without timestamp requests, which the router combines instead of forwarding them."""
FROM_PEERS: Final = bytes(plane_allows(Plane.PEER, k) and k not in _ANSWERED_HERE for k in range(256))
"""For each kind of frame, 1 if the router forwards such a frame from another store. A second HELLO within a store's
message is not forwarded."""
FROM_REMOVED_STORES: Final = bytes(k == Kind.STORE_HEARTBEAT for k in range(256))
"""Replaces FROM_PEERS for stores that have left or have lost their data. Only their heartbeats are forwarded,
so that the manifest can tell the store to stop."""


class Undeliverable(NamedTuple):
    """A valid frame without a receiver: its kind is not forwarded, or no process serves its region."""

    kind: int
    request_id: int
    region_id: int
    body_start: int
    end: int


Run = tuple[LinkQueue, int, int, int]
"""Consecutive frames for the same receiver: its queue, start and end offset, and the number of frames."""


class Walk(NamedTuple):
    """The frames that `walk` has found in a message.

    `end` is the offset of the first frame that is invalid or exceeds the limit, or the length of the message if there
    is no such frame.
    """

    runs: list[Run]
    undeliverable: list[Undeliverable]
    end: int
    frames: int


def walk(message: bytes, at: int, routes: Mapping[int, LinkQueue], kinds: bytes, frames_max: int) -> Walk:
    """Find the receivers of at most `frames_max` frames, from the offset `at` on.

    A frame is forwarded only if `kinds[kind]` is 1.
    """
    size = len(message)
    unpack = FIELDS.unpack_from
    header_bytes = HEADER_BYTES
    prefix = PREFIX
    start = at
    total = count = 0
    current: LinkQueue | None = None
    runs: list[Run] = []
    undeliverable: list[Undeliverable] = []
    while size - at >= header_bytes and total < frames_max:
        found, kind, body_bytes, request_id, region_id = unpack(message, at)
        end = at + header_bytes + body_bytes
        if found != prefix or end > size:
            break
        queue = routes.get(region_id) if kinds[kind] else None
        if queue is not current:
            if current is not None:
                runs.append((current, start, at, count))
            current = queue
            start = at
            count = 0
        if queue is None:
            undeliverable.append(Undeliverable(kind, request_id, region_id, at + header_bytes, end))
        count += 1
        total += 1
        at = end
    if current is not None:
        runs.append((current, start, at, count))
    return Walk(runs, undeliverable, at, total)


def gather(message: bytes, runs: Sequence[Run]) -> list[tuple[LinkQueue, bytes, int]]:
    """One (queue, frames, count) for each receiver, in order of first appearance."""
    if len(runs) == 1:
        queue, start, end, count = runs[0]
        return [(queue, message if end - start == len(message) else message[start:end], count)]
    chunks: dict[LinkQueue, list[bytes]] = {}
    counts: dict[LinkQueue, int] = {}
    for queue, start, end, count in runs:
        chunks.setdefault(queue, []).append(message[start:end])
        counts[queue] = counts.get(queue, 0) + count
    return [(queue, b"".join(found), counts[queue]) for queue, found in chunks.items()]


def join(chunks: Sequence[bytes], flush_bytes: int) -> list[bytes]:
    """Join the chunks into messages of about `flush_bytes`."""
    messages: list[bytes] = []
    first = size = 0
    for at, chunk in enumerate(chunks):
        size += len(chunk)
        if size >= flush_bytes or at + 1 == len(chunks):
            messages.append(b"".join(chunks[first : at + 1]))
            first = at + 1
            size = 0
    return messages


def count_frames(frames: bytes) -> int:
    """Number of valid frames at the beginning of `frames`."""
    size = len(frames)
    if size >= HEADER_BYTES and _body_bytes(frames)[0] == size - HEADER_BYTES:
        return 1
    count = at = 0
    while size - at >= HEADER_BYTES:
        at += HEADER_BYTES + _body_bytes(frames, at)[0]
        count += 1
    return count


def hello_end(message: bytes) -> int:
    """End of the HELLO frame at the beginning of a store's message, or 0 if there is no such frame."""
    if len(message) < HEADER_BYTES:
        return 0
    prefix, kind, body_bytes, _request_id, _region_id = FIELDS.unpack_from(message, 0)
    end: int = HEADER_BYTES + body_bytes
    fits = end <= len(message) and end <= HELLO_BYTES_MAX
    return end if prefix == PREFIX and kind == Kind.HELLO and fits else 0


def worker_index(name: bytes) -> int | None:
    """The index in a worker's name (b"w3") or address (b"W3"), or None for all other texts."""
    digits = name[1:]
    if not digits.isdigit() or len(digits) > 4 or (digits[:1] == b"0" and len(digits) > 1):
        return None
    index = int(digits)
    return index if index < WORKERS_MAX else None


def process_name(identity: bytes) -> str:
    """The name of a process in readable form."""
    return "the manifest" if identity == MANIFEST else f"worker {identity[1:].decode()}"
