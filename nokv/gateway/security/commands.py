"""The permissions that a command needs. They follow from its entry in COMMAND_INFO, so a new command is checked too.

- A key needs the permission to write, unless the entry marks it as read-only.
- A command that writes without naming keys needs the permission to write all keys of its databases.
- A channel counts as a key of database 0: publishing needs the permission to write, and subscribing the permission to
  read.
- Commands that list keys need no permission: they read only the ranges that the user may read (commands/keys.py).
"""

from collections.abc import Iterable, Sequence
from typing import Final

from nokv.access.rights import KeySet, Rights
from nokv.gateway.arguments import CommandError
from nokv.gateway.command_info import COMMAND_INFO
from nokv.gateway.databases import Database
from nokv.proto.region import printable

_WITHOUT_LOGIN: Final = frozenset(name for name, entry in COMMAND_INFO.items() if "no_auth" in entry.flags)
_WRITES_ALL: Final = frozenset(
    name for name, entry in COMMAND_INFO.items() if "write" in entry.flags and not entry.specs
)


class PermissionRefusedError(CommandError):
    """The connection may not execute a command. `fields` are for the log."""

    def __init__(self, reply: str, **fields: str) -> None:
        super().__init__(reply)
        self.fields: Final = fields


def needs_login(request: Sequence[bytes]) -> bool:
    """Whether only connections that have logged in may send the request."""
    return request[0].upper() not in _WITHOUT_LOGIN


def check_rights(rights: Rights, request: Sequence[bytes], database: Database) -> None:
    """Check that these permissions allow a request.

    REQUIRES: the command exists, has a valid number of words, and its keys contain the prefix of their database.

    Raises:
        PermissionRefusedError: the permissions do not allow the request.
    """
    name = request[0].upper()
    entry = COMMAND_INFO[name]
    for spec in entry.specs:  # XREADGROUP writes, although Redis marks its keys as read-only
        is_read = "RO" in spec.flags and name != b"XREADGROUP"
        keys = request[spec.positions(request)]
        # Skip the empty keys of a script, which are only placeholders. This is safe, because commands/scripts.py checks
        # each command that the script calls.
        if "no_mandatory_keys" in entry.flags:
            keys = [key for key in keys if key != database.prefix]
        check_keys(rights.read if is_read else rights.write, keys)
    if name in (b"PUBLISH", b"SUBSCRIBE"):
        allowed, channels = (rights.write, request[1:2]) if name == b"PUBLISH" else (rights.read, request[1:])
        check_keys(allowed, channels, "channels")
    if name in _WRITES_ALL:
        ranges = database.ranges() if name == b"FLUSHDB" else [(b"", None)]
        if not all(rights.write.has_range(start, end or b"") for start, end in ranges):
            command = name.decode().lower()
            raise PermissionRefusedError(f"NOPERM this user has no permissions to run the '{command}' command")


def check_keys(allowed: KeySet, keys: Iterable[bytes], what: str = "keys") -> None:
    """Check that all keys, or channels, are allowed.

    Raises:
        PermissionRefusedError: a key is not allowed.
    """
    if (key := allowed.first_missing(keys)) is not None:
        text = f"NOPERM this user has no permissions to access one of the {what} used as arguments"
        raise PermissionRefusedError(text, key=printable(key))
