"""Keeps the keys of a node's allow files in force while operators edit the files.

- If a file cannot be read, its old entries stay valid, and the next check reads it again.
- If a file has lost all its entries, the change takes effect only at the next check. Editors and shells empty or remove
  a file before they write it, and a check in that moment would lock out every client.
"""

import logging
from pathlib import Path
from typing import Final

from nokv.events.routing import KEY_INVALID, KEYS_READ, KEYS_UNREADABLE
from nokv.events.writer import log_event
from nokv.router.auth import Allowed
from nokv.router.curve import CLIENTS_ALLOW, PEERS_ALLOW, allow_stamp, read_allow_list
from nokv.runtime.key_files import KeyFileError

log = logging.getLogger("nokv.router")


class AllowLists:
    """The valid entries of both allow files in a node's directory."""

    def __init__(self, directory: str) -> None:
        self._directory: Final = directory
        self.entries: Final[dict[str, tuple[Allowed, ...]]] = {CLIENTS_ALLOW: (), PEERS_ALLOW: ()}
        """File name -> the entries of that file."""
        self._stamp: tuple[tuple[int, int, int], ...] = ()
        self._in_force = False
        """Whether `entries` has the content of both files as of `_stamp`."""

    def refresh(self) -> bool:
        """Read the files, unless `entries` already has their current content. Returns whether the files were read."""
        stamp = allow_stamp(self._directory)
        changed = stamp != self._stamp
        if self._in_force and not changed:
            return False
        accepted = [self._read(name, changed=changed) for name in self.entries]
        self._stamp, self._in_force = stamp, all(accepted)
        if changed or self._in_force:
            log_event(log, KEYS_READ, clients=len(self.entries[CLIENTS_ALLOW]), peers=len(self.entries[PEERS_ALLOW]))
        return True

    def _read(self, name: str, *, changed: bool) -> bool:
        """Read one file, and return whether its content is in force now. Faults are logged once for each change."""
        before = self.entries[name]
        try:
            found = read_allow_list(Path(self._directory) / name, before)
        except KeyFileError as error:
            if changed:
                log_event(log, KEYS_UNREADABLE, cause=str(error))
            return False
        if changed:
            for fault in found.faults:
                log_event(log, KEY_INVALID, cause=str(fault))
            if before and not found.entries and not found.faults:
                return False
        self.entries[name] = found.entries
        return True
