"""The index of a backup, backup.json: the parts of the directory and which of them are complete.

The parts cover the key space, unless the format says otherwise. `ts` is fixed when the backup begins. A backup is
complete when every part is done. An incremental backup names its parent by path and timestamp; both are checked when it
is used. All formats have the same fields, so that an older version can decode a newer index and report its unknown
format number.
"""

import json
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

import msgspec
from msgspec import Struct

from nokv.access.rights import KeySet
from nokv.backup.errors import BackupDamagedError
from nokv.client.key_range import KeyRange
from nokv.proto.region import Region

FORMAT: Final = 1
PARTIAL_FORMAT: Final = 2
"""The backup may lack ranges: it has only some prefixes, or it was read from stopped nodes (stopped.py)."""
CONTINUOUS_FORMAT: Final = 3
"""The directory has a continuous backup (continuous/). It has parts only if it continues an ordinary backup."""
SALVAGE_FORMAT: Final = 4
"""The backup was read from damaged files or too few replicas, and may lack keys or have older values
(stopped.py)."""
LOSSES_NAME: Final = "losses.json"
"""The file in which a backup of SALVAGE_FORMAT lists what it may lack, for the operator."""
BOOK_NAME: Final = "backup.json"
CHAIN_MAX: Final = 64
"""Maximum number of backups in a chain, including the full backup. More would make a restore slow. The limit also
detects a cycle of parents."""
ALL_KEYS: Final = KeySet([b""])


class Part(Struct, frozen=True, forbid_unknown_fields=True):
    """One file with the keys start <= key < end. The bounds are hexadecimal, and an empty `end` means no upper bound.
    The last three fields are set when the part is done."""

    file: str
    start: str
    end: str
    done: bool = False
    changes: int = 0
    file_bytes: int = 0
    sha256: str = ""

    def bounds(self) -> tuple[bytes, bytes]:
        """The key range as bytes."""
        return bytes.fromhex(self.start), bytes.fromhex(self.end)


class Parent(Struct, frozen=True, forbid_unknown_fields=True):
    """The parent of an incremental backup. `path` is the parent's directory, relative to the incremental
    backup. Symbolic links are resolved first."""

    path: str
    ts: int


class BackupIndex(Struct, frozen=True, forbid_unknown_fields=True):
    """The content of backup.json."""

    format: int
    cluster_id: int
    ts: int
    """The oracle's timestamp at which all keys are read."""
    made: str
    """The time of the nodes' clocks at `ts`, in UTC. A restore needs it for expiry times (clocks.py)."""
    nokv: str
    parts: tuple[Part, ...]
    parent: Parent | None = None

    @property
    def complete(self) -> bool:
        """Whether every part is done."""
        return all(part.done for part in self.parts)

    @property
    def missing(self) -> list[KeyRange]:
        """The ranges without a part."""
        return outside([KeyRange(*part.bounds()) for part in self.parts])

    @property
    def ranges(self) -> list[KeyRange]:
        """The ranges that the parts cover, with adjacent parts joined."""
        return outside(self.missing)

    def with_part(self, part: Part) -> BackupIndex:
        """A copy with one part replaced."""
        parts = tuple(part if known.file == part.file else known for known in self.parts)
        return msgspec.structs.replace(self, parts=parts)


def ranges_in(keys: KeySet, start: bytes = b"", end: bytes = b"") -> list[KeyRange]:
    """The ranges of a set that lie between two bounds, in key order."""
    return [KeyRange(low, high or b"") for low, high in keys.parts_of(start, end or None)]


def outside(ranges: Sequence[KeyRange]) -> list[KeyRange]:
    """The ranges below, between and above some ranges, which are in key order."""
    found = []
    start = b""
    for keys in ranges:
        if start < keys.start:
            found.append(KeyRange(start, keys.start))
        start = keys.end
    return [*found, KeyRange(start, b"")] if start or not ranges else found


def parts_of(regions: Sequence[Region], keys: KeySet = ALL_KEYS) -> tuple[Part, ...]:
    """One part for each range of the keys in each region, in key order, so that they can be read in parallel."""
    assert regions
    ordered = sorted(regions, key=lambda region: region.start)
    assert all(left.end == right.start for left, right in pairwise(ordered)), "regions tile the key space"
    ranges = [inside for region in ordered for inside in ranges_in(keys, region.start, region.end)]
    return numbered_parts(ranges)


def numbered_parts(ranges: Sequence[KeyRange]) -> tuple[Part, ...]:
    """One part for each of these ranges, which are in key order."""
    return tuple(Part(f"part-{at:05d}.nkb", one.start.hex(), one.end.hex()) for at, one in enumerate(ranges, start=1))


def encode(index: BackupIndex) -> bytes:
    """Encode the file. Unlike msgspec, the json module can escape the path of a parent that is not UTF-8."""
    return json.dumps(msgspec.to_builtins(index), indent=2).encode() + b"\n"


def decode(path: str, data: bytes) -> BackupIndex:
    """Decode the file.

    Raises:
        BackupDamagedError: the index is invalid, has another format, or its parts do not cover the key space.
    """
    try:
        index = msgspec.convert(json.loads(data), BackupIndex)
        bounds = [part.bounds() for part in index.parts]
    except (msgspec.DecodeError, ValueError) as error:
        raise BackupDamagedError(f"{path}: {error}") from error
    if not FORMAT <= index.format <= SALVAGE_FORMAT:
        known = f"formats {FORMAT} to {SALVAGE_FORMAT}"
        raise BackupDamagedError(f"{path} has format {index.format}, but this version reads {known}")
    is_only_log = index.format == CONTINUOUS_FORMAT and not bounds
    may_lack_parts = index.format in (PARTIAL_FORMAT, SALVAGE_FORMAT) or is_only_log
    overlap = any(left[1] > right[0] or not left[1] for left, right in pairwise(bounds))
    if overlap or (index.missing and not may_lack_parts):
        raise BackupDamagedError(f"{path}: the listed parts do not cover the key space")
    return index
