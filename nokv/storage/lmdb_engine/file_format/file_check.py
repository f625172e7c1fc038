"""Checks an LMDB file before LMDB maps it. If the file is truncated, the first read beyond its end kills the process
with SIGBUS and no message. LMDB does not check the file's length. It also treats an empty file as a new database, which
hides the loss of data.

A file begins with two meta pages, and the one with the higher transaction number is in use. Its fields, as LMDB
writes them on a machine with 64 bits and little-endian integers::

    meta page := header u32(MAGIC) u32(version) address[8] map_bytes[8] tree tree last_page[8] transaction[8]
    tree      := u32(page bytes, in the first tree) rest[44]
    header    := 16 bytes in LMDB 0.9, 24 bytes in LMDB 1.0
"""

from pathlib import Path
from struct import Struct as Layout
from typing import Final

from nokv.storage.engine import REJOIN_REMEDY, CorruptionError, StorageError

MAGIC: Final = 0xBEEFC0DE
VERSION: Final = 1
"""The version in the meta pages of LMDB 0.9."""
PAGE_BYTES_MAX: Final = 1 << 16
ACCESS_REMEDY: Final = "run the command as the user who owns the data directory, or give the files back to that user"
_METAS: Final = {VERSION: Layout("<16xII16xI44x48xQQ"), 3: Layout("<24xII16xI44x48xQQ")}
"""The meta pages of LMDB 0.9 and 1.0, by their versions."""


def check_file(data_file: Path, head: bytes = b"") -> int:
    """Check that a data file has all pages that it refers to, and return the bytes up to the end of the last page. A
    missing file is fine: LMDB creates it.

    Args:
        data_file: the file that LMDB is going to map.
        head: the meta pages to check instead of the file's own, if they are about to be replaced.

    Raises:
        CorruptionError: the file is empty, cut off, or not an LMDB file.
        StorageError: it cannot be read.
    """
    try:
        with open(data_file, "rb") as file:
            file_bytes = file.seek(0, 2)
            file.seek(0)
            head = head or file.read(2 * PAGE_BYTES_MAX)
    except FileNotFoundError:
        return 0
    except OSError as error:
        raise StorageError(f"{data_file} cannot be read: {error.strerror}; {ACCESS_REMEDY}") from error
    needed_bytes = max(_needed_bytes(head, version) for version in _METAS)
    if not file_bytes:
        raise CorruptionError(f"{data_file} is empty: its data are lost; {REJOIN_REMEDY}")
    if not needed_bytes:
        raise CorruptionError(f"{data_file} is not a database: the file was overwritten or damaged; {REJOIN_REMEDY}")
    if file_bytes < needed_bytes:
        text = f"{data_file} was cut off: it has {file_bytes:,} bytes, and its data need {needed_bytes:,}"
        raise CorruptionError(f"{text}; {REJOIN_REMEDY}")
    return needed_bytes


def _needed_bytes(head: bytes, version: int) -> int:
    """The file size that the newer meta page requires, or 0 if `head` does not contain meta pages of this version."""
    meta = _METAS[version]
    if len(head) < meta.size:
        return 0
    *signature, page_bytes, last_page, transaction = meta.unpack_from(head)
    if not 0 < page_bytes <= PAGE_BYTES_MAX or len(head) < page_bytes + meta.size:
        return 0
    *other_signature, _bytes, other_last_page, other_transaction = meta.unpack_from(head, page_bytes)
    if not signature == other_signature == [MAGIC, version]:
        return 0
    last_used: int = other_last_page if other_transaction > transaction else last_page
    needed_bytes: int = (last_used + 1) * page_bytes
    return needed_bytes
