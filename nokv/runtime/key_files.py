"""The file with a CURVE key pair, which nodes and clients have. It has a line `public <key>` and a line `secret <key>`.

- Keys are in Z85. Lines that begin with "#" are comments: no key begins with "#", because five Z85 characters that
  begin with "#" would encode a number of more than 32 bits.
- A key file that other users can read is refused. It may be group-readable if it belongs to root or if nobody can write
  it, as in Kubernetes volumes with an fsGroup.
- Existing files are never overwritten, and secrets never appear in a repr, a log line or an error text.
"""

import os
import stat
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import zmq
from msgspec import Struct

from nokv.proto.public_keys import decode_key, is_secret_or_mistyped
from nokv.system import files

KEY_FILE_BYTES_MAX: Final = 4096


class KeyFileError(ValueError):
    """A key or allow file cannot be used. The message names the file and says how to fix it."""


class KeyPair(Struct, frozen=True):
    """A CURVE key pair, Z85 text (40 characters each)."""

    public: bytes
    secret: bytes

    def __repr__(self) -> str:
        """The public half only."""
        return f"KeyPair(public={self.public!r})"


def new_pair() -> KeyPair:
    """A new key pair from libzmq's random source. Its public key begins with a letter or digit and has no "&" or "%".

    Other keys cause trouble: a leading "-" looks like an option on a command line, a leading "#" like a comment in a
    list, and "&" and "%" have a meaning in URLs, in which clients name their node's key. About three of ten random key
    pairs are suitable, so the loop ends quickly. The secret key never looks like a public key, so a command that
    expects a public key can refuse a secret key.
    """
    while True:
        public, secret = zmq.curve_keypair()
        if (
            public[:1].isalnum()
            and b"&" not in public
            and b"%" not in public
            and is_secret_or_mistyped(secret.decode())
        ):
            return KeyPair(public, secret)


def make_key_file(path: Path) -> KeyPair:
    """Write a fresh key pair to a new file of mode 0600.

    Raises:
        KeyFileError: the file exists.
        OSError: it cannot be written.
    """
    pair = new_pair()
    text = b"# NoKV CURVE key pair. Whoever reads the secret can be its owner: keep this file 0600.\n"
    write_new(path, text + b"public %b\nsecret %b\n" % (pair.public, pair.secret))
    return pair


def read_key_file(path: Path) -> KeyPair:
    """The key pair in a file.

    Raises:
        KeyFileError: the file is missing, damaged, or readable by others.
    """
    data, mode_fault = read_guarded(path, KEY_FILE_BYTES_MAX, forbidden_mode=0o077)
    if mode_fault:
        raise KeyFileError(mode_fault)
    try:
        text = data.decode()
    except UnicodeDecodeError:
        raise KeyFileError(f"{path}: the file is not text") from None
    fields: dict[str, str] = {}
    for number, line in numbered_lines(text):
        name, _, value = line.partition(" ")
        if name not in ("public", "secret") or name in fields:
            raise KeyFileError(f"{path}:{number}: expected one line 'public KEY' and one 'secret KEY'")
        fields[name] = value.strip()
        try:
            decode_key(fields[name])
        except ValueError as error:  # the error does not quote the text, which may be a secret
            raise KeyFileError(f"{path}:{number}: {error}") from None
    if len(fields) != 2:
        raise KeyFileError(f"{path}: has no {'public' if 'secret' in fields else 'secret'} key")
    pair = KeyPair(fields["public"].encode(), fields["secret"].encode())
    if zmq.curve_public(pair.secret) != pair.public:
        raise KeyFileError(f"{path}: the public key does not match the secret key")
    return pair


def write_new(path: Path, data: bytes) -> None:
    """Create a durable file of mode 0600. Raises KeyFileError if it exists, and OSError."""
    if sys.platform == "win32":
        raise NotImplementedError("only nodes need this")
    try:
        fd = os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_NOFOLLOW, 0o600)
    except FileExistsError:
        raise KeyFileError(f"{path} already exists: remove the file first, or choose another path") from None
    with open(fd, "wb") as file:
        os.fchmod(fd, 0o600)  # whatever the umask is
        file.write(data)
        file.flush()
        files.sync_file(fd)


def read_guarded(path: Path, bytes_max: int, *, forbidden_mode: int) -> tuple[bytes, str]:
    """Return the content of a file, and the reason why its permissions are refused ("" if they are fine). The
    permissions are read from the open descriptor."""
    try:
        with path.open("rb") as file:
            found = os.fstat(file.fileno())
            data = file.read(bytes_max + 1)
    except OSError as error:
        raise KeyFileError(f"{path}: {error.strerror}") from error
    if len(data) > bytes_max:
        raise KeyFileError(f"{path}: longer than {bytes_max} bytes")
    return data, _access_fault(path, found, forbidden_mode)


def _access_fault(path: Path, found: os.stat_result, forbidden_mode: int) -> str:
    """Why a file is refused because others can read or write it, or "".

    A file that this user does not own may be group-readable, because this user can read it only through its group.
    """
    if sys.platform == "win32":
        return ""  # Windows has a different permission model
    mode = stat.S_IMODE(found.st_mode)
    is_ours = found.st_uid == os.geteuid()
    if not is_ours and found.st_uid != 0:
        return f"{path}: belongs to user {found.st_uid}, not to user {os.geteuid()} or root: change the owner"
    if not is_ours or not mode & 0o222:
        forbidden_mode &= ~stat.S_IRGRP
    if mode & forbidden_mode:
        volume = "" if is_ours else " (in a volume of Kubernetes: defaultMode: 0400)"
        return f"{path}: mode {mode:04o} gives other users access: chmod {mode & ~forbidden_mode:04o}{volume}"
    return ""


def numbered_lines(text: str) -> Iterator[tuple[int, str]]:
    """Numbered lines without blank lines and comments. Some editors begin a file with a byte order mark."""
    for number, line in enumerate(text.removeprefix("\ufeff").splitlines(), start=1):
        line = line.strip()
        if line and not line.startswith("#"):
            yield number, line
