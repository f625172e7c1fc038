"""Keeps a table consistent when a restore combines restored keys with newer ones, because it has `--overwrite` or
selects only a part of the table."""

from collections.abc import Container, Sequence
from contextlib import suppress
from typing import Final

from msgspec import structs

import nokv
from nokv.backup.errors import BackupRefusedError
from nokv.backup.index import outside
from nokv.client.key_range import KeyRange, prefix_end
from nokv.region.structures import StructureKind, structures_cut_by
from nokv.tables.definition import Definition, Layout


async def check_whole_tables(db: nokv.AsyncClient, ranges: Sequence[KeyRange]) -> None:
    """Refuse to restore ranges that separate records of a table in the cluster from their index entries.

    Raises:
        BackupRefusedError, nokv.NokvError.
    """
    cuts = [structures_cut_by(bound) for keys in ranges for bound in (keys.start, keys.end)]
    for start in sorted({cut[0].start for cut in cuts if cut and cut[0].kind is StructureKind.TABLE}):
        layout = Layout(start.split(b"/")[1].decode())
        if (raw := await db.get(layout.definition)) is None:
            continue
        cuts_partition = any(len(cut) > 1 and cut[0].start == start for cut in cuts)
        for name, index in layout.decoded(raw).indexes.items():
            if cuts_partition if index.local else _separates(ranges, layout.records, layout.entries(name)):
                raise BackupRefusedError(
                    f"the restore has only a part of the table {layout.name}, so its index {name} would differ from "
                    f"the records: restore the whole table with --table {layout.name}, or beside it with --to-table"
                )


def _separates(ranges: Sequence[KeyRange], *prefixes: bytes) -> bool:
    """Whether the ranges have some of the keys with these prefixes, but not all of them."""

    def touches(some: Sequence[KeyRange]) -> bool:
        return any(not keys.within(prefix, prefix_end(prefix)).is_empty for keys in some for prefix in prefixes)

    return touches(ranges) and touches(outside(ranges))


def _records_fit(now: Definition, then: Definition, dropped: Container[str]) -> bool:
    """Whether the present records have the keys, versions and index entries that the restored definition requires.

    `now` is the definition in the cluster, and `then` is the definition in the backup. A migration in between may have
    renamed the fields of the key, and the fields of each index that is not in `dropped`.
    """
    is_migrated = now.version > then.version
    # Equal creation timestamps mean that the table was not dropped and created again since the backup. In that case,
    # only a migration can have changed the names of its fields.
    is_same = now.created_ts == then.created_ts
    for name, wanted in then.indexes.items():
        if wanted.state == "dropping":
            continue
        index = now.indexes.get(name)
        if index is None or index.state not in ("ready", wanted.state):
            return False
        if is_migrated and name not in dropped and len(index.used_fields) == len(wanted.used_fields):
            names = dict(zip(index.used_fields, wanted.used_fields, strict=True))
            index = index.renamed(({str(index.each): str(wanted.each)} | names).__getitem__)
        if not is_same and index.in_state(wanted.state) != wanted:
            return False
    has_keys = is_same or now.key == then.key or (is_migrated and len(now.key) == len(then.key))
    return has_keys and (now.codec, now.state) == (then.codec, then.state) and now.oldest >= then.oldest


class TableMerge:
    """Finds the index entries that `--overwrite` would leave stale. Refuses the restore if a record that the cluster
    keeps would break the table."""

    def __init__(self, key: bytes, present: bytes, restored: bytes) -> None:
        self._layout = layout = Layout(key.split(b"/")[1].decode("latin-1"))
        now = layout.decoded(present)
        then = layout.decoded(restored)
        self._definitions: Final = now, then
        # Assume that all indexes were dropped, until `stale_keys` reads the real list from the table's annex record.
        self._records_fit = _records_fit(now, then, dropped=now.indexes)
        self._global: Final = tuple(layout.entries(name) for name, one in then.indexes.items() if not one.local)
        self._local: Final = {name for name, one in then.indexes.items() if one.local}
        self._derived: Final = layout.definition + b"i/", layout.build_position(""), layout.migration, layout.jobs
        self._newer_entries: Final[dict[bytes, list[bytes]]] = {}
        # The keys of the cluster's records whose entry in a unique index belongs to another record in the backup.
        self._displaced: Final = set[bytes]()

    def merged_history(self, key: bytes, present: bytes, restored: bytes) -> dict[bytes, bytes]:
        """The table's history record to write instead of the backup's record, if any.

        The field `searched` lists the indexes that lookups must not use, because a migration may have outdated their
        entries. Records that stay in the cluster keep such entries. So the result lists the indexes of both the
        cluster's history and the backup's history.
        """
        if key == self._layout.history:
            with suppress(nokv.TableError):
                now, then = map(self._layout.decoded_history, (present, restored))
                both = {to: sorted({*names, *then.searched.get(to, ())}) for to, names in now.searched.items()}
                return {key: structs.replace(then, searched=then.searched | both).encode()} if both else {}
        return {}

    def stale_keys(self, key: bytes, present: bytes, restored: bytes | None) -> list[bytes]:
        """Process the cluster's next key in key order, and return the keys to delete. `restored` is the key's value in
        the backup, or None. Raises BackupRefusedError."""
        local = self._layout.record_place.index_of(key)
        if key == self._layout.annex:
            with suppress(nokv.TableError):
                self._records_fit = _records_fit(*self._definitions, self._layout.decoded_annex(present).dropped)
        # Index entries sort before records, so all entries of a record are known when the record arrives.
        elif key.startswith(self._global) or local in self._local:
            if restored is None:
                self._newer_entries.setdefault(self._layout.records + present[1:], []).append(key)
            elif restored[1:] != present[1:]:
                self._displaced.add(self._layout.records + present[1:])
        elif restored is not None:
            return self._newer_entries.pop(key, [])
        elif local or key.startswith(self._derived):
            return [key]
        elif key in self._displaced or (key.startswith(self._layout.records) and not self._records_fit):
            fault = "a restored record has its unique value" if self._records_fit else "the definition has changed"
            text = f"--overwrite cannot keep it, because {fault}: give --replace or --to-table, or delete it first"
            raise BackupRefusedError(str(self._layout.record_error(key.removeprefix(self._layout.records), text)))
        return []
