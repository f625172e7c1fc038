"""A file or directory of a backup, on a disk or in an object store. A location offers what both kinds of storage can
do: read a file, replace it atomically, list and remove. With a key, the content of every file is encrypted.

Programs that share a directory exclude each other with locks. An object store has no locks, so each write names the
version that it replaces, and fails if the file has another version. This condition also keeps a delayed request, whose
sender has given up, from overwriting newer data.
"""

import os
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from io import BytesIO
from mmap import ACCESS_READ, mmap
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, BinaryIO, Final, NamedTuple, Self

from nokv.backup.errors import BackupRefusedError, StorageUnavailableError, WriteConflictError
from nokv.backup.locations.cipher import CHUNK_BYTES, MAGIC, Cipher, encrypted_size

ABSENT: Final = ""
"""The version of a file that does not exist."""
PROBE_NAME: Final = "probe.lock"
"""The file with which `S3Location.make` tests conditional writes. It may stay in the directory."""

Content = bytes | mmap
Read = Callable[[int], bytes]
"""A function that reads the given number of bytes, or fewer at the end of the file."""


class Listing(NamedTuple):
    """The entries of a directory: the stored sizes of its files by name, and the names of its directories."""

    files: dict[str, int]
    directories: list[str]


class Location(ABC):
    """A file or directory, which need not exist. Methods raise OSError if the storage fails. Reads also raise
    FileNotFoundError, BackupRefusedError if the key does not fit, and BackupDamagedError."""

    def __init__(self, name: str, cipher: Cipher | None, local: Path | None, jobs: int = 1) -> None:
        self.jobs: Final = jobs
        """How many small files to read at once."""
        self.name: Final = name
        self.cipher: Final = cipher
        self.local: Final = local
        """The path if the location is in a file system, which has locks, owners and renames. None in an object
        store."""
        self.plain: Final = local if cipher is None else None
        """The path if the location is local and not encrypted, so that a file can be mapped and appended to. Otherwise
        None."""

    # ---- what each kind of storage implements; the defaults need no links or renames --------------------------------

    @abstractmethod
    def __truediv__(self, relative: str) -> Self: ...

    def resolve(self) -> Self:
        """The same location without symbolic links."""
        return self

    @abstractmethod
    def relative_to(self, start: Location) -> str | None:
        """The path from another directory to this one; None if it is in another storage."""

    @abstractmethod
    def make(self) -> None:
        """Make a directory ready for writes."""

    def append(self) -> BinaryIO:
        """Open or create a file for reads and appends. REQUIRES: `plain` is set."""
        raise NotImplementedError

    @abstractmethod
    def entries(self, prefix: str = "", after: str = "") -> Listing:
        """All entries whose names begin with `prefix` and sort above `after`. A missing directory has none."""

    @abstractmethod
    def remove(self) -> None:
        """Remove a file if it exists."""

    def remove_tree(self) -> None:
        """Remove a directory if it exists."""
        for file, _size in self.walk():
            file.remove()

    def draft(self, temporary: Location) -> Location:
        """Where to write this new directory: in `temporary` if the storage can rename, and otherwise in place."""
        return self

    def publish(self, draft: Location) -> None:
        """Give a complete draft this name durably, or discard it if the name exists."""
        assert str(draft) == str(self)

    @abstractmethod
    def _fetch(self, consume: Callable[[Read], object]) -> str:
        """Pass a reader of the file's stored bytes to `consume`, and return the file's version. After a broken
        transfer, `consume` is called again."""

    @abstractmethod
    def _store(self, content: Content, version: str) -> str:
        """Replace a version of a file atomically and durably. Returns the new version. Raises WriteConflictError."""

    # ---- reading ----------------------------------------------------------------------------------------------------

    def download(self, target: IO[bytes]) -> str:
        """Append the content to an open file. Returns its version."""
        start = target.tell()

        def consume(read: Read) -> None:
            target.truncate(target.seek(start))
            head = read(len(MAGIC))
            if self.cipher is not None:
                if head != MAGIC:
                    raise BackupRefusedError(f"{self} is not encrypted: omit --encryption-key-file for this backup")
                target.writelines(self.cipher.decrypt(self.name, read, str(self)))
            elif head == MAGIC:
                raise BackupRefusedError(f"{self} is encrypted: give its key with --encryption-key-file")
            else:
                target.write(head)
                target.writelines(iter(lambda: read(CHUNK_BYTES), b""))

        return self._fetch(consume)

    def read(self) -> tuple[bytes | None, str]:
        """The content and version of a small file; None and ABSENT if it does not exist."""
        try:
            version = self.download(buffer := BytesIO())
        except FileNotFoundError:
            return None, ABSENT
        return buffer.getvalue(), version

    def content(self) -> Content:
        """The content of a file, which may be larger than the memory."""
        with TemporaryFile() if self.plain is None else open(self.plain, "rb") as file:
            if self.plain is None:
                self.download(file)
            return mapped(file)

    def walk(self) -> list[tuple[Self, int]]:
        """All files below a directory, with their stored sizes."""
        files, directories = self.entries()
        below = [found for name in sorted(directories) for found in (self / name).walk()]
        return [*((self / name, files[name]) for name in sorted(files)), *below]

    def stored_size(self, content_bytes: int) -> int:
        """The size that a listing shows for a content of this size."""
        return content_bytes if self.cipher is None else encrypted_size(content_bytes)

    # ---- writing ----------------------------------------------------------------------------------------------------

    def write(self, content: bytes, version: str) -> str:
        """Replace a version of a small file, and return the new version. A failed call may be repeated.

        Raises:
            WriteConflictError: the file has another version, and its content differs from `content`.
        """
        stored = content if self.cipher is None else b"".join(self.cipher.encrypt(self.name, content))
        try:
            return self._store(stored, version)
        except WriteConflictError:
            present, found = self.read()
            if present == content:  # an earlier attempt has succeeded, and only its reply was lost
                return found
            # If the file still has the expected version, the server has refused a valid write. Report a storage
            # failure, because callers retry after a conflict and would do so for ever.
            if found == version:
                raise StorageUnavailableError(f"{self}: the server refuses a write whose condition holds") from None
            raise

    def update(self, change: Callable[[bytes | None], bytes]) -> bytes:
        """Replace a small file by the result of `change(content)`, without losing the changes of other programs."""
        while True:
            present, version = self.read()
            with suppress(WriteConflictError):
                if (content := change(present)) != present:
                    self.write(content, version)
                return content

    def renew(self) -> None:
        """Store the same content again, which resets the file's age. Does nothing if another program replaces or
        removes the file meanwhile."""
        with TemporaryFile() as file, suppress(FileNotFoundError, WriteConflictError):
            version = self.download(file)
            self.upload(mapped(file), version)

    def upload(self, content: Content, version: str = ABSENT) -> None:
        """Create or replace a large file. Raises WriteConflictError if it has another version."""
        if self.cipher is not None:
            with TemporaryFile() as file:
                file.writelines(self.cipher.encrypt(self.name, content))
                content = mapped(file)
        self._store(content, version)


def mapped(file: IO[bytes]) -> Content:
    """The content of an open file. It stays valid when the file is closed. Raises OSError."""
    file.flush()
    return mmap(file.fileno(), 0, access=ACCESS_READ) if os.fstat(file.fileno()).st_size else b""
