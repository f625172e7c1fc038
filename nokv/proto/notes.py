"""Notes: short-lived values that Redis gateways leave for each other in the memory of nodes. They are not keys, so
scans, watches, backups, quotas and disks never see them. A node may lose a note at any time."""

from collections import OrderedDict
from typing import Final

from msgspec import Struct

NOTES_BYTES_MAX: Final = 16 << 20
"""Memory limit for all notes. Above the limit, the oldest notes are dropped."""
OVERHEAD_BYTES: Final = 600


class NoteRequest(Struct, array_like=True, frozen=True):
    """Replace the note of `author` on a subject. Without a `value`, read the notes of all other authors."""

    subject: bytes
    author: bytes
    value: bytes | None = None
    ttl_ms: int = 0


class NoteReply(Struct, array_like=True, frozen=True):
    """The values by their authors."""

    notes: dict[bytes, bytes] = {}


class NoteStore:
    """The notes in the memory of one node."""

    def __init__(self) -> None:
        self._subjects: Final[dict[bytes, dict[bytes, tuple[bytes, int]]]] = {}
        """For each subject, the note of each author. A note is its value and the time at which it expires."""
        self._sizes: Final[OrderedDict[tuple[bytes, bytes], int]] = OrderedDict()
        self._size_bytes = 0

    def answer(self, request: NoteRequest, now_ms: int) -> NoteReply:
        """Store the note of the request, or return the notes of the other authors if the request has no value."""
        subject, author = key = request.subject, request.author
        if request.value is None:
            found = self._subjects.get(subject, {}).items()
            return NoteReply({other: value for other, (value, end_ms) in found if other != author and now_ms < end_ms})
        size_bytes = len(subject) + len(author) + len(request.value) + OVERHEAD_BYTES
        self._size_bytes += size_bytes - self._sizes.pop(key, 0)
        self._sizes[key] = size_bytes
        self._subjects.setdefault(subject, {})[author] = request.value, now_ms + request.ttl_ms
        while self._size_bytes > NOTES_BYTES_MAX:
            (subject, author), size_bytes = self._sizes.popitem(last=False)
            self._size_bytes -= size_bytes
            del self._subjects[subject][author]
            if not self._subjects[subject]:
                del self._subjects[subject]
        return NoteReply()
