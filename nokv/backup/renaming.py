"""Restores keys under another prefix, for example beside the damaged keys, to compare them.

Only keys change, not values. Tables and queues still work, because a value that refers to another key stores that key
without the prefix.
"""

from typing import Final, NamedTuple

from nokv.backup.errors import BackupRefusedError
from nokv.client.key_range import KeyRange, prefix_end
from nokv.proto.key_text import escaped
from nokv.tables.definition import TABLES, Layout, is_name


class Renaming(NamedTuple):
    """Replaces the prefix `old`, which all restored keys have, by `new`. The order of the keys stays."""

    old: bytes
    new: bytes

    @staticmethod
    def of_table(old: str, new: str) -> Renaming:
        """Another name for a table. Raises nokv.UsageError if a name is invalid."""
        return Renaming(Layout(old).definition, Layout(new).definition)

    @property
    def inverse(self) -> Renaming:
        """The renaming that turns keys of the cluster back into keys of the backup."""
        return Renaming(self.new, self.old)

    def key(self, key: bytes) -> bytes:
        """The new key."""
        return self.new + key[len(self.old) :]

    def range(self, keys: KeyRange) -> KeyRange:
        """The new range for a range inside the old prefix."""
        end = prefix_end(self.new) if keys.end == prefix_end(self.old) else self.key(keys.end)
        return KeyRange(self.key(keys.start), end)

    def checked_key(self, key: bytes) -> bytes:
        """The new key. Raises BackupRefusedError if it would be empty, or would break a table."""
        new = self.key(key)
        if not new:
            raise BackupRefusedError(f"the key {escaped(key):.80} would become empty: give another --to-prefix")
        was_table = key.startswith(TABLES)
        if new.startswith(TABLES):
            name, slash, inside = new.removeprefix(TABLES).partition(b"/")
            is_whole = b"/" not in self.new.removeprefix(TABLES)[:-1]
            is_in_place = was_table and key.removeprefix(TABLES).partition(b"/")[2] == inside
            is_valid = bool(slash) and is_name(name.decode("latin-1")) and is_whole and is_in_place
        else:
            # A key of a table may move out of _table/ only if `old` is empty, which puts the new prefix in front of
            # every key. The table's keys then become plain keys.
            is_valid = not (was_table and self.old)
        if not is_valid:
            raise BackupRefusedError(
                f"the key {escaped(key):.80} would become {escaped(new):.80}, which gives no usable table: "
                "restore a table with --table NAME --to-table NAME, and other keys outside _table/"
            )
        return new


UNCHANGED: Final = Renaming(b"", b"")
