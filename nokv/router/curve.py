"""CURVE key files: a key pair for each node or client, and a list of allowed public keys for each plane.

A node's directory (mode 0700)::

    node.key        the node's key pair, mode 0600
    clients.allow   public keys that may use the client plane
    peers.allow     public keys of the other nodes, and of those that will join

A key file has a line `public <key>` and a line `secret <key>`. An allow file has one key for each line, optionally
followed by `until=YYYY-MM-DD` (valid through that day, UTC) and a note. Keys are in Z85. Lines that begin with "#"
are comments: no key begins with "#", because five Z85 characters that begin with "#" would encode a number of more than
32 bits.

- An invalid line in an allow file denies access to its own key, and does not affect other lines.
- A note that looks like an expiry date makes its line invalid. Otherwise a misspelt date would allow a key for ever.
- If a key is listed twice, the last line counts.
- One key pair serves both planes and is the node's identity as a peer, so there is only one secret.
- A key file that other users can read is refused, and so is an allow file that they can write. A key file may be
  group-readable if it belongs to root or if nobody can write it, as in Kubernetes volumes with an fsGroup.
- Existing files are never overwritten, and secrets never appear in a repr, a log line or an error text.
"""

import difflib
import os
import re
import stat
import time
from collections.abc import Iterable, Iterator
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Final

import zmq
from msgspec import Struct
from zmq.utils import z85

from nokv.proto.public_keys import decode_key, is_secret_or_mistyped
from nokv.router.auth import NEVER, Allowed

NODE_KEY: Final = "node.key"
CLIENTS_ALLOW: Final = "clients.allow"
PEERS_ALLOW: Final = "peers.allow"

KEY_FILE_BYTES_MAX: Final = 4096
ALLOW_FILE_BYTES_MAX: Final = 1 << 20
"""About 20,000 keys with comments. A larger file is probably not an allow file."""


class KeyFileError(ValueError):
    """A key or allow file cannot be used. The message names the file and says how to fix it."""


class KeyPair(Struct, frozen=True):
    """A CURVE key pair, Z85 text (40 characters each)."""

    public: bytes
    secret: bytes

    def __repr__(self) -> str:
        """The public half only."""
        return f"KeyPair(public={self.public!r})"


# ---- creating keys --------------------------------------------------------------------------------------------------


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


def make_node_dir(directory: Path) -> KeyPair:
    """Create a node's directory with a new key pair and two empty allow files.

    Raises:
        KeyFileError: the directory already has a key, which is never overwritten.
        OSError: it cannot be written.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    pair = make_key_file(directory / NODE_KEY)
    for name, who in ((CLIENTS_ALLOW, "may use the client plane"), (PEERS_ALLOW, "are the other nodes' (node.key)")):
        if not (directory / name).exists():
            header = f"# Public keys that {who}, one a line: KEY [until=YYYY-MM-DD] [note]\n"
            _write_new(directory / name, header.encode())
    return pair


def make_key_file(path: Path) -> KeyPair:
    """Write a fresh key pair to a new file of mode 0600.

    Raises:
        KeyFileError: the file exists.
        OSError: it cannot be written.
    """
    pair = new_pair()
    text = b"# NoKV CURVE key pair. Whoever reads the secret can be its owner: keep this file 0600.\n"
    _write_new(path, text + b"public %b\nsecret %b\n" % (pair.public, pair.secret))
    return pair


def allow(path: Path, public: str, *, until: date | None = None, note: str = "") -> None:
    """Append a public key to an allow file. Running routers notice it within a second.

    Raises:
        KeyFileError: `public` is not a key or would be read as a comment, or `note` has a line break.
        OSError: the file cannot be written.
    """

    def line_with(note: str) -> str:
        return " ".join(filter(None, (public, f"until={until}" if until else "", note)))

    line = line_with(note)
    if len(line.splitlines()) != 1:
        raise KeyFileError(f"{path}: the note or the key contains a line break; use a single line")
    if public.startswith("#"):
        raise KeyFileError(f"{path}: the key begins with # and would be read as a comment: make another key pair")
    _, entry, fault = _parse_entry(line)
    if entry is None:
        raise KeyFileError(f"{path}: {fault}")
    if fault:  # the note looks like a setting
        line = line_with(f"# {note}")
    with open(os.open(path, os.O_CREAT | os.O_APPEND | os.O_RDWR, 0o600), "a+b") as file:
        if file.tell():
            file.seek(-1, os.SEEK_END)
            if file.read(1) != b"\n":  # some editors leave no line break at the end
                line = "\n" + line
        file.write(line.encode() + b"\n")
        file.flush()
        os.fsync(file.fileno())


# ---- reading keys ---------------------------------------------------------------------------------------------------


def node_keys(directory: str) -> KeyPair | None:
    """The key pair in a node's directory (config `curve.dir`); None if that is "", which means no encryption.

    Raises:
        KeyFileError: the file is missing, damaged, or readable by others.
    """
    return read_key_file(Path(directory) / NODE_KEY) if directory else None


def read_key_file(path: Path) -> KeyPair:
    """The key pair in a file.

    Raises:
        KeyFileError: the file is missing, damaged, or readable by others.
    """
    data, mode_fault = _read(path, KEY_FILE_BYTES_MAX, forbidden_mode=0o077)
    if mode_fault:
        raise KeyFileError(mode_fault)
    try:
        text = data.decode()
    except UnicodeDecodeError:
        raise KeyFileError(f"{path}: the file is not text") from None
    fields: dict[str, str] = {}
    for number, line in _numbered(text):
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


class AllowList(Struct, frozen=True):
    """The keys that an allow file allows, and a message with file and line for each fault."""

    entries: tuple[Allowed, ...] = ()
    faults: tuple[str, ...] = ()


def read_allow_list(path: Path, before: Iterable[Allowed] = ()) -> AllowList:
    """The valid entries of an allow file in order. A missing file allows no keys.

    Args:
        before: the entries in force. If other users can write the file, only keys from `before` are accepted.

    Raises:
        KeyFileError: the file cannot be read, or has text but no keys. The caller should then keep the entries in
            force.
    """
    if not path.exists():
        return AllowList()
    data, mode_fault = _read(path, ALLOW_FILE_BYTES_MAX, forbidden_mode=0o022)
    if b"\0" in data:
        raise KeyFileError(f"{path}: the file is not UTF-8 text")
    entries: dict[bytes, Allowed] = {}
    faults = [mode_fault] if mode_fault else []
    any_key = False
    for number, line in _numbered(data.decode(errors="replace")):
        key, entry, fault = _parse_entry(line)
        any_key = any_key or key is not None
        if fault:
            faults.append(f"{path}:{number}: {fault}")
        if key is not None:
            entries.pop(key, None)
            if entry is not None:
                entries[key] = entry
    if faults and not any_key:
        raise KeyFileError(faults[0])
    if mode_fault:
        known = {entry.key: entry.until_s for entry in before}
        kept = (entry for entry in entries.values() if entry.key in known)
        return AllowList(
            tuple(Allowed(one.key, min(one.until_s, known[one.key]), one.note) for one in kept), tuple(faults)
        )
    return AllowList(tuple(entries.values()), tuple(faults))


def read_allow_file(path: Path) -> tuple[Allowed, ...]:
    """Read the entries of an allow file strictly: any fault is an error.

    Raises:
        KeyFileError: see `read_allow_list`, or a line is invalid. The message lists all invalid lines.
    """
    found = read_allow_list(path)
    if found.faults:
        raise KeyFileError("; ".join(found.faults))
    return found.entries


def check_allow_files(directory: str) -> None:
    """Check both allow files of a node's directory, for an operator who has edited them.

    An empty `directory` means that the node has no such files.

    Raises:
        KeyFileError: see `read_allow_file`.
    """
    if directory:
        for name in (CLIENTS_ALLOW, PEERS_ALLOW):
            read_allow_file(Path(directory) / name)


def lists_key(path: Path, public: str) -> bool:
    """Whether an allow file contains this key (Z85). A damaged list counts as empty; the router reports its fault."""
    try:
        listed = read_allow_list(path).entries
    except KeyFileError:
        return False
    now_s = time.time()
    return any(z85.encode(entry.key).decode() == public and entry.until_s >= now_s for entry in listed)


def allow_stamp(directory: str) -> tuple[tuple[int, int, int], ...]:
    """A value that changes whenever an allow file in a node's directory changes.

    For each file, it contains the inode, the time of the last change in nanoseconds, and the size.

    The value also changes with a file's mode, because a file that others can write is refused until its mode is
    corrected.
    """
    stamps = []
    for name in (CLIENTS_ALLOW, PEERS_ALLOW):
        try:
            found = os.stat(Path(directory) / name)
            stamps.append((found.st_ino, found.st_ctime_ns, found.st_size))
        except FileNotFoundError:
            stamps.append((0, 0, 0))
    return tuple(stamps)


# ---- helpers --------------------------------------------------------------------------------------------------------


def _write_new(path: Path, data: bytes) -> None:
    try:
        fd = os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_NOFOLLOW, 0o600)
    except FileExistsError:
        raise KeyFileError(f"{path} already exists: remove the file first, or choose another path") from None
    with open(fd, "wb") as file:
        os.fchmod(fd, 0o600)  # whatever the umask is
        file.write(data)
        file.flush()
        os.fsync(fd)


def _read(path: Path, bytes_max: int, *, forbidden_mode: int) -> tuple[bytes, str]:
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
    if os.name == "nt":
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


def _numbered(text: str) -> Iterator[tuple[int, str]]:
    """Numbered lines without blank lines and comments. Some editors begin a file with a byte order mark."""
    for number, line in enumerate(text.removeprefix("\ufeff").splitlines(), start=1):
        line = line.strip()
        if line and not line.startswith("#"):
            yield number, line


_EXPIRY_WORDS: Final = (
    "until",
    "till",
    "expires",
    "expire",
    "expiry",
    "exp",
    "valid",
    "valid-until",
    "not-after",
    "ttl",
)
_SETTING: Final = re.compile(r"([A-Za-z][\w-]*)(\s*[=:]\s*|\s+)(\d[\d./-]*)?")
"""Matches a word, a separator ("=", ":" or spaces), and an optional date."""


def _parse_entry(line: str) -> tuple[bytes | None, Allowed | None, str]:
    """Parse a line of an allow file. Returns (key, entry if the key is allowed, description of the fault or "")."""
    text, _, rest = line.replace("\t", " ").partition(" ")
    try:
        key = decode_key(text)
    except ValueError as error:  # the error does not quote the line, which may be a secret
        return None, None, str(error)
    until_s = NEVER
    note = rest.strip()
    if note.startswith("until="):
        day, _, note = note[len("until=") :].partition(" ")
        try:
            end = datetime.combine(date.fromisoformat(day) + timedelta(days=1), datetime.min.time(), UTC)
        except (ValueError, OverflowError):
            return key, None, f"{day!r} is not a date like 2030-12-31"
        until_s = int(end.timestamp()) - 1
        note = note.strip()
    if note.startswith("#"):
        return key, Allowed(key, until_s, note[1:].strip()), ""
    if _is_expiry(note):
        return key, None, f"{note!r} looks like an expiry date: write until=2030-12-31 directly after the key"
    fault = ""
    if re.match(r"[\w-]+\s*=", note):
        fault = f"{note!r} has no effect, because until= is the only option: put # before a note"
    return key, Allowed(key, until_s, note), fault


def _is_expiry(note: str) -> bool:
    """Whether a note seems to say how long the key is valid."""
    if re.fullmatch(r"[=:]?\s*[\d./-]{6,10}", note):
        return True
    for name, mark, day in _SETTING.findall(note):
        word = name.lower().replace("_", "-")
        if (mark.strip() and word in _EXPIRY_WORDS) or (
            day and difflib.get_close_matches(word, _EXPIRY_WORDS, 1, 0.75)
        ):
            return True
    return False
