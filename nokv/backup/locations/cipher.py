"""Authenticated encryption of the files of a backup, with AES-256-GCM in the STREAM construction.

Grammar::

    file  := "NOKVENC1" key_id[8] salt[32] chunk* last
    chunk := ciphertext[CHUNK_BYTES] tag[16]
    last  := ciphertext[fewer than CHUNK_BYTES] tag[16]

HKDF-SHA256 derives the key of each file from the secret, the random salt and the file's name, so no key is used twice.
The nonce is the number of the chunk in 11 bytes (big-endian), and a byte that is 1 in the last chunk. So a file that
was changed, truncated or renamed fails its authentication. The key id distinguishes a wrong key from a damaged file.
"""

import os
from collections.abc import Callable, Iterator
from itertools import count
from mmap import mmap
from typing import Final

from nokv.backup.errors import BackupDamagedError, BackupRefusedError

MAGIC: Final = b"NOKVENC1"
CHUNK_BYTES: Final = 1 << 20
KEY_BYTES: Final = 32
_ID_BYTES: Final = 8
_SALT_BYTES: Final = 32
_TAG_BYTES: Final = 16


class Cipher:
    """Encrypts and decrypts with one secret. The methods import the library, because it is optional."""

    def __init__(self, secret: bytes) -> None:
        """Raises ImportError if the optional library is missing."""
        self._secret: Final = secret
        self._id: Final = self._derive(b"", "key id")[:_ID_BYTES]

    def _derive(self, salt: bytes, purpose: str) -> bytes:
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        return HKDF(SHA256(), KEY_BYTES, salt, f"nokv backup {purpose}".encode()).derive(self._secret)

    def encrypt(self, name: str, content: bytes | mmap) -> Iterator[bytes]:
        """The stored bytes of a file."""
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        salt = os.urandom(_SALT_BYTES)
        key = AESGCM(self._derive(salt, f"file {name}"))
        yield MAGIC + self._id + salt
        for number, offset in enumerate(range(0, len(content) + 1, CHUNK_BYTES)):
            chunk = content[offset : offset + CHUNK_BYTES]
            yield key.encrypt(_nonce(number, len(chunk) < CHUNK_BYTES), chunk, None)

    def decrypt(self, name: str, read: Callable[[int], bytes], shown: str) -> Iterator[bytes]:
        """The content of a file whose MAGIC has been read. `shown` is the name of the file in messages.

        Raises:
            BackupRefusedError: the file has another key.
            BackupDamagedError: the file was changed.
        """
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        if not self._id.startswith(read(_ID_BYTES)):
            raise BackupRefusedError(f"{shown} is encrypted with another key: check --encryption-key-file")
        key = AESGCM(self._derive(read(_SALT_BYTES), f"file {name}"))
        for number in count():
            chunk = read(CHUNK_BYTES + _TAG_BYTES)
            is_last = len(chunk) < CHUNK_BYTES + _TAG_BYTES
            try:
                yield key.decrypt(_nonce(number, is_last), chunk, None)
            except InvalidTag:
                raise BackupDamagedError(f"{shown} fails its authentication: it was changed or truncated") from None
            if is_last:
                return


def _nonce(number: int, is_last: bool) -> bytes:
    return number.to_bytes(11) + bytes([is_last])


def encrypted_size(content_bytes: int) -> int:
    """The size of the file for a content of this size."""
    return len(MAGIC) + _ID_BYTES + _SALT_BYTES + content_bytes + (content_bytes // CHUNK_BYTES + 1) * _TAG_BYTES
