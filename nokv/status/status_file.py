"""Status files: one memory-mapped file for each process of a node, written by that process and read by any other.

Format (integers are little-endian)::

    file  := head slot slot
    head  := "NKVBEAT" version u8                                 padded to 64 bytes
    slot  := sequence u64  body_bytes u32  crc32c u32  body       SLOT_BYTES in all
    body  := msgpack of process_status.ProcessStatus

The metrics must be readable when the process is overloaded, stopped or dead, so there are no requests and no queues.
The two slots are written alternately: the newest complete status stays readable while the next one is written, and also
if the writer dies in the middle.

- A writer never waits for readers.
- A reader uses the slot with the higher sequence number whose checksum is correct. The checksum covers sequence
  number, length and body, so an incomplete slot is never used.
- Sequence numbers continue after a restart of the process.
"""

import mmap
import os
import struct
from contextlib import suppress
from pathlib import Path
from typing import Final

import google_crc32c
import msgspec

from nokv.status.process_status import ProcessStatus
from nokv.system import files

DIRECTORY: Final = "beats"
"""Directory of the status files, below the run directory."""
SUFFIX: Final = ".beat"

_MAGIC: Final = b"NKVBEAT"
FORMAT: Final = 1
HEAD_BYTES: Final = 64
SLOT_BYTES: Final = 128 << 10
"""The size of each of the two slots. It suffices for the status of a worker with `TRAFFIC_REGIONS_MAX` regions."""
FILE_BYTES: Final = HEAD_BYTES + 2 * SLOT_BYTES

_SLOT: Final = struct.Struct("<QII")
BODY_BYTES_MAX: Final = SLOT_BYTES - _SLOT.size

_encode: Final = msgspec.msgpack.Encoder().encode
_decoder: Final = msgspec.msgpack.Decoder(ProcessStatus)


class StatusFileError(Exception):
    """A status file cannot be created."""


def directory_of(run_dir: str | Path) -> Path:
    """The directory of a node's status files."""
    return Path(run_dir) / DIRECTORY


class StatusFileWriter:
    """Writes the status file of one process."""

    def __init__(self, run_dir: str | Path, name: str) -> None:
        """Create the file, or reuse the file that the process had before its restart.

        Raises:
            StatusFileError: the file system refuses.
        """
        directory = directory_of(run_dir)
        try:
            directory.mkdir(mode=0o700, exist_ok=True)
            self._map = _map(directory / f"{name}{SUFFIX}", write=True)
        except OSError as error:
            raise StatusFileError(f"{directory / name}: {error.strerror}") from error
        self._map[: len(_MAGIC) + 1] = _MAGIC + bytes([FORMAT])
        self._sequence = max(_SLOT.unpack_from(self._map, _start(slot))[0] for slot in (0, 1))

    def write(self, status: ProcessStatus) -> None:
        """Replace the older one of the two slots."""
        body = _encode(status)
        assert len(body) <= BODY_BYTES_MAX, f"the status has {len(body)} bytes"
        self._sequence += 1
        start = _start(self._sequence & 1)
        mapped = self._map
        # Write the checksum last: until it is correct, readers use the other slot.
        mapped[start + _SLOT.size : start + _SLOT.size + len(body)] = body
        _SLOT.pack_into(mapped, start, self._sequence, len(body), _checksum(self._sequence, body))

    def close(self) -> None:
        """Unmap the file. Other processes can still read it."""
        self._map.close()


class StatusFileReader:
    """Reads the status file of one process. If nothing has changed, a read only compares two integers."""

    def __init__(self, run_dir: str | Path, name: str) -> None:
        """The file need not exist yet."""
        self._path: Final = directory_of(run_dir) / f"{name}{SUFFIX}"
        self._map: mmap.mmap | None = None
        self._sequence = 0
        self._status: ProcessStatus | None = None

    def read(self) -> ProcessStatus | None:
        """The newest complete status; None if there is none yet."""
        if self._map is None and not self._open():
            return self._status
        assert self._map is not None
        heads = sorted(((_SLOT.unpack_from(self._map, _start(slot)), slot) for slot in (0, 1)), reverse=True)
        for (sequence, length, checksum), slot in heads:
            if sequence == self._sequence and self._status is not None:
                return self._status
            if not sequence or length > BODY_BYTES_MAX:
                continue
            start = _start(slot) + _SLOT.size
            body = self._map[start : start + length]
            if _checksum(sequence, body) != checksum:
                continue
            try:
                status = _decoder.decode(body)
            except msgspec.DecodeError:
                continue  # written by another version, before an upgrade
            self._sequence = sequence
            self._status = status
            return status
        return self._status

    def close(self) -> None:
        """Unmap the file."""
        if self._map is not None:
            self._map.close()
            self._map = None

    def _open(self) -> bool:
        try:
            mapped = _map(self._path, write=False)
        except OSError, ValueError:  # the file does not exist yet, or is still being created
            return False
        if mapped[: len(_MAGIC) + 1] != _MAGIC + bytes([FORMAT]):
            mapped.close()
            return False
        self._map = mapped
        return True


def names(run_dir: str | Path) -> list[str]:
    """The names of a node's status files, sorted."""
    try:
        found = sorted(os.listdir(directory_of(run_dir)))
    except OSError:
        return []
    return [name.removesuffix(SUFFIX) for name in found if name.endswith(SUFFIX)]


def clear(run_dir: str | Path) -> None:
    """Remove all status files and their directory. The supervisor calls this when the node starts and when it stops."""
    directory = directory_of(run_dir)
    for name in names(run_dir):
        (directory / f"{name}{SUFFIX}").unlink(missing_ok=True)
    with suppress(OSError):  # the directory does not exist or contains other files
        directory.rmdir()


def _start(slot: int) -> int:
    return HEAD_BYTES + slot * SLOT_BYTES


def _checksum(sequence: int, body: bytes) -> int:
    head = sequence.to_bytes(8, "little") + len(body).to_bytes(4, "little")
    return int(google_crc32c.extend(google_crc32c.value(head), body))


def _map(path: Path, *, write: bool) -> mmap.mmap:
    flags = os.O_RDWR | os.O_CREAT if write else os.O_RDONLY
    fd = os.open(path, flags | os.O_CLOEXEC, 0o600)
    try:
        if write and os.fstat(fd).st_size != FILE_BYTES:
            # Allocate all blocks now. If the file had holes and the disk were full, a write to the map would kill the
            # process with SIGBUS.
            files.allocate(fd, 0, FILE_BYTES)
        elif os.fstat(fd).st_size != FILE_BYTES:
            raise ValueError("the status file does not have its full length yet")
        return mmap.mmap(fd, FILE_BYTES, access=mmap.ACCESS_WRITE if write else mmap.ACCESS_READ)
    finally:
        os.close(fd)
