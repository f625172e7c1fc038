"""The CURVE keys of a node: its key pair, and a list of allowed public keys for each plane.

A node's directory (mode 0700)::

    node.key        the node's key pair, mode 0600
    clients.allow   public keys that may use the client plane
    peers.allow     public keys of the other nodes, and of those that will join

An allow file has one key for each line, optionally followed by `until=YYYY-MM-DD` (valid through that day, UTC) and a
note. nokv.runtime.key_files describes keys, comments and `node.key`.

- An invalid line in an allow file denies access to its own key, and does not affect other lines.
- A note that looks like an expiry date makes its line invalid. Otherwise a misspelt date would allow a key for ever.
- If a key is listed twice, the last line counts.
- One key pair serves both planes and is the node's identity as a peer, so there is only one secret.
- An allow file that other users can write is refused.
"""

import difflib
import os
import re
import time
from collections.abc import Iterable
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Final

from msgspec import Struct
from zmq.utils import z85

from nokv.proto.public_keys import decode_key
from nokv.router.auth import NEVER, Allowed
from nokv.runtime.key_files import (
    KeyFileError,
    KeyPair,
    make_key_file,
    numbered_lines,
    read_guarded,
    read_key_file,
    write_new,
)
from nokv.system import files
from nokv.system.paths import exists, is_missing

NODE_KEY: Final = "node.key"
CLIENTS_ALLOW: Final = "clients.allow"
PEERS_ALLOW: Final = "peers.allow"

ALLOW_FILE_BYTES_MAX: Final = 1 << 20
"""About 20,000 keys with comments. A larger file is probably not an allow file."""


# ---- creating keys --------------------------------------------------------------------------------------------------


def make_node_dir(directory: Path) -> KeyPair:
    """Create a node's directory with a new key pair and two empty allow files.

    Raises:
        KeyFileError: the directory already has a key, which is never overwritten.
        OSError: it cannot be written.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    pair = make_key_file(directory / NODE_KEY)
    for name, who in ((CLIENTS_ALLOW, "may use the client plane"), (PEERS_ALLOW, "are the other nodes' (node.key)")):
        if not exists(directory / name):
            header = f"# Public keys that {who}, one a line: KEY [until=YYYY-MM-DD] [note]\n"
            write_new(directory / name, header.encode())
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
        files.sync_file(file.fileno())


# ---- reading keys ---------------------------------------------------------------------------------------------------


def node_keys(directory: str) -> KeyPair | None:
    """The key pair in a node's directory (config `curve.dir`); None if that is "", which means no encryption.

    Raises:
        KeyFileError: the file is missing, damaged, or readable by others.
    """
    return read_key_file(Path(directory) / NODE_KEY) if directory else None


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
    if is_missing(path):
        return AllowList()
    data, mode_fault = read_guarded(path, ALLOW_FILE_BYTES_MAX, forbidden_mode=0o022)
    if b"\0" in data:
        raise KeyFileError(f"{path}: the file is not UTF-8 text")
    entries: dict[bytes, Allowed] = {}
    faults = [mode_fault] if mode_fault else []
    any_key = False
    for number, line in numbered_lines(data.decode(errors="replace")):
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
        except OSError:  # reading the file reports the error
            stamps.append((-1, 0, 0))
    return tuple(stamps)


# ---- helpers --------------------------------------------------------------------------------------------------------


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
        except ValueError, OverflowError:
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
