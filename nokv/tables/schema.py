"""What a program declares about a table, and how this declaration relates to a stored definition.

The stored definition decides which indexes exist. It uses the field names of the table's version. A program with a
newer version may have renamed these fields.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any, Final, Literal

from msgspec import structs

from nokv.client.errors import UsageError
from nokv.client.spaces.codecs import Codec
from nokv.tables import inference
from nokv.tables.cache import Accepted, DefinitionCache
from nokv.tables.definition import (
    Definition,
    IndexDefinition,
    Layout,
    StoredField,
    checked_name,
)
from nokv.tables.errors import IndexNotReadyError, TableError, subject
from nokv.tables.history import History, digest
from nokv.tables.indexes import (
    UNSEEN,
    Index,
    Order,
    checked_fields,
    why_not_local,
)
from nokv.tables.records.codec import PrimaryKey, RecordCodec, name_of
from nokv.tables.records.field_types import field_types, lacks, stored_field
from nokv.tables.records.versions import Migrations, Versions

UnknownFields = Literal["keep", "drop"]


class Schema[K, R]:
    """A table as one program declares it. All views of the table share this object, in any thread."""

    def __init__(
        self,
        name: str,
        codec: Codec[R],
        key: str | Sequence[str],
        indexes: Mapping[str, Index[R]],
        migrations: Migrations,
        *,
        version: int | None = None,
        unknown_fields: UnknownFields = "keep",
    ) -> None:
        """`Versions` explains `version`. Raises UsageError or TypeError if the declaration is invalid."""
        if not hasattr(codec, "encode") or isinstance(codec, type):
            raise TypeError(f"the records need a codec such as nokv.Json(...), not {codec!r:.80}")
        if not isinstance(indexes, Mapping) or not all(isinstance(index, Index) for index in indexes.values()):
            raise TypeError('indexes must map names to indexes, such as {"email": nokv.Index("email")}')
        if unknown_fields not in ("keep", "drop"):
            raise UsageError(f'unknown_fields must be "keep" or "drop", not {unknown_fields!r:.80}')

        # Constant
        self.layout: Final = Layout(name)
        self.codec: Final = codec
        self.codec_name: Final = name_of(codec)
        self.record_type: Final = getattr(codec, "kind", Any)
        self.key: Final = PrimaryKey[K](checked_fields("the key", key if isinstance(key, list | tuple) else (key,)))
        self.indexes: Final = {checked_name("an index", one): index for one, index in indexes.items()}
        self.versions: Final = Versions(migrations, self.codec_name, version=version)
        self.records: Final = RecordCodec(
            self.layout, codec, self.key, self.versions, keeps_unknown=unknown_fields == "keep"
        )

        # Volatile
        self.cache: Final = DefinitionCache[R](any(index.definition.local for index in indexes.values()))
        self.dropped_here: Final[set[str]] = set()
        """The indexes that this object has dropped, so that its `create` may add them again."""
        self._orders: dict[str | None, Order] = {}
        self._stored_fields: dict[tuple[str, str | bool], StoredField] = {}

        for fields in (self.key.fields, *(index.definition.used_fields for index in indexes.values())):
            for field in fields:
                if ".__" in f".{field}" or lacks(self.record_type, field.partition(".")[0]):
                    raise UsageError(f"the record type of {subject(name)} has no field {field!r}")
        for one, index in indexes.items():
            if index.definition.local and (fault := why_not_local(index.definition, self.key.fields)):
                raise UsageError(f"{subject(name, one)} cannot be local, because {fault}, or remove local=True")

    # ---- the stored definition --------------------------------------------------------------------------------------

    def accept(self, raw: bytes | None) -> Accepted[R]:
        """Decode and check a stored definition, unless the cache has the same bytes.

        Raises:
            TableError: the table does not exist, or it has another primary key, codec or version.
        """
        accepted = self.cache.accepted
        if accepted is not None and accepted.raw == raw:
            return accepted
        versions = self.versions
        name = self.layout.name
        stored = self.layout.usable(raw)
        if stored.version > versions.newest:
            text = f"has version {stored.version}, but this program has {versions.newest}: update the program"
            raise TableError(text, table=name, code="version")
        if stored.oldest < versions.oldest:
            text = f"may have records of version {stored.oldest}: keep its migration until migrate() has completed"
            raise TableError(text, table=name, code="version")
        key = structs.replace(self.key.index, fields=stored.key)
        if stored.codec != self.codec_name or not self.is_same(self.key.index, key, stored):
            text = (
                f"has the key ({', '.join(stored.key)}) and the codec {stored.codec}, but this program declares "
                f"the key ({', '.join(self.key.fields)}) and the codec {self.codec_name}"
            )
            raise TableError(text, table=name)
        assert raw is not None
        accepted = self.cache.accepted = Accepted(raw, stored)
        return accepted

    def is_same(self, declared: IndexDefinition, stored: IndexDefinition, definition: Definition) -> bool:
        """Whether a declared index is the stored one.

        The names of the fields may differ if a pending migration could have renamed them without a `Rename`. That is
        possible if the migration has a function, or a field has an alias.
        """
        now = self.in_own_names(stored.in_state("ready"), definition)
        if declared == now or definition.version == self.versions.newest or self._is_plain(declared, definition):
            return declared == now
        names = dict(zip((*now.used_fields, now.each), (*declared.used_fields, declared.each), strict=False))
        return declared == now.renamed(lambda field: str(names.get(field)))

    def in_own_names(self, stored: IndexDefinition, definition: Definition) -> IndexDefinition:
        """A stored index after the renames of the migrations."""
        is_current = definition.version == self.versions.newest
        return stored if is_current else stored.renamed(partial(self.versions.name_now, definition.version))

    def index(self, definition: Definition, name: str, *, may_differ: bool = False) -> IndexDefinition:
        """An index that is building or ready, with the names of the fields in this program.

        Raises:
            TableError: there is no such index, or this program declares it differently and `may_differ` is false.
        """
        stored = definition.indexes.get(name)
        declared = self.indexes.get(name)
        table = self.layout.name
        if stored is None or stored.state == "dropping":
            others = ", ".join(definition.maintained)
            if declared is not None and self.waits_for_migration(declared.definition, definition):
                text = f"needs version {self.versions.newest} in all writers: call migrate() after the rollout"
                raise IndexNotReadyError(text, table=table, index=name)
            remedy = "call create() to build it, with restore_dropped=True if it was dropped"
            remedy = f"the table has {others or 'no index'}" if declared is None else remedy
            raise TableError(f"does not exist: {remedy}", table=table, index=name, code="no_index")
        if declared is not None and self.is_same(declared.definition, stored, definition):
            return declared.definition if stored.state == "ready" else declared.definition.in_state(stored.state)
        if declared is None or may_differ:
            return self.in_own_names(stored, definition)
        text = (
            f"is {stored.describe(declared.definition)}, but this program declares it "
            f"{declared.definition.describe(stored)}: give the new index another name, or drop the old index"
        )
        raise TableError(text, table=table, index=name)

    def ready_index(self, definition: Definition, name: str | None) -> IndexDefinition:
        """The definition of an index for a lookup, or of the primary key if `name` is None.

        Raises IndexNotReadyError if the index is being built, and the errors of `index`.
        """
        index = self.key.index if name is None else self.index(definition, name)
        if index.state == "building":
            text = "is not complete: wait for its build, or continue the build with create()"
            raise IndexNotReadyError(text, table=self.layout.name, index=name)
        return index

    def replaced(self, definition: Definition) -> dict[str, str]:
        """Map the old name of each replaced index to its new name.

        A program replaces an index by declaring it under another name, together with a reversible migration.

        The stored index keeps the values of the table's version, until `migrate` builds the new index and drops the old
        index.
        """
        versions = self.versions
        if versions.only_rename(definition.oldest) or not versions.is_reversible(definition.version):
            return {}
        if definition.version == versions.newest:  # `migrate` has begun to drop the old index
            old_names = [name for name, stored in definition.indexes.items() if stored.state == "dropping"]
            new_names = list(self.indexes)
        elif versions.only_rename(definition.version):
            return {}
        else:
            old_names = list(definition.maintained)
            new_names = [name for name in self.indexes if name not in definition.indexes]
        found = {}
        for old in old_names:
            stored = self.in_own_names(definition.indexes[old].in_state("ready"), definition)
            if old not in self.indexes and not stored.needs_function:
                for new in new_names:
                    if self.indexes[new].definition == stored:
                        found[old] = new
        return found

    def restored(self, *, everything: bool = False, unique: bool = True) -> set[str]:
        """The dropped indexes that `create` adds again.

        By default, these are the indexes that this object has dropped, and the unique indexes without a function. An
        index with a function is left out, because programs that do not declare it could no longer write.
        """
        safe = {
            name for name, one in self.indexes.items() if one.definition.unique and not one.definition.needs_function
        }
        return set(self.indexes) if everything else self.dropped_here | (safe if unique else set())

    def probable_order(self, name: str) -> Order:
        """Guess the order of an index, for a lookup that has not read the current definition yet.

        Raises UsageError or TypeError if the name is invalid.
        """
        accepted = self.cache.accepted
        if accepted is not None and isinstance(name, str) and name in accepted.orders:
            return accepted.orders[name]
        if checked_name("an index", name) in self.indexes:
            return self.order(name, self.indexes[name].definition)
        if accepted is None or name not in accepted.definition.indexes:
            return Order(self.layout, name, UNSEEN, ())
        stored = accepted.definition.indexes[name].in_state("ready")
        return self.order(name, self.in_own_names(stored, accepted.definition))

    def waits_for_migration(self, index: IndexDefinition, definition: Definition) -> bool:
        """Whether programs of the table's version might be unable to maintain a new index."""
        if definition.version >= self.versions.newest:
            return False
        reuses_name = any(self.reuses_name(field, definition.version) for field in index.used_fields)
        return index.needs_function or reuses_name or not self._is_plain(index, definition)

    def reuses_name(self, field: str, version: int) -> bool:
        """Whether a field is new, and has the name that another field of the record type has in `version`."""
        versions = self.versions
        other = versions.name_now(version, versions.name_in(version, field))
        return other != field and other in self.records.stored_type.fields and not versions.changes(version, field)

    def _is_plain(self, index: IndexDefinition, definition: Definition) -> bool:
        """Whether the indexed fields can be read without the record type, and newer migrations keep their values."""
        is_described = all(self.stored_field(field, each).read_as for field, each in index.used_fields.items())
        return is_described and self.keeps_values(index, definition.version)

    def keeps_values(self, index: IndexDefinition, version: int) -> bool:
        """Whether the migrations above a version are known to keep the values of an index on fields."""
        return self.versions.are_declared(version) and not any(
            self.versions.changes(version, path) for path in self.stored_paths(index)
        )

    def stored_paths(self, index: IndexDefinition) -> list[str]:
        """The names under which the fields of an index are stored. `index` must use this program's field names."""
        return [self.stored_field(field, each).path or field for field, each in index.used_fields.items()]

    def searched(self, definition: Definition, history: History) -> set[str]:
        """The indexes whose entries may differ from the converted records, so that `migrate` corrects them.

        Lookups do not use their entries. While a migration without `changes` is pending, they use no entries at all.
        """
        names: set[str] = set()
        for version in range(definition.oldest + 1, self.versions.newest + 1):
            names.update(history.searched.get(version, ()))
        for name, stored in definition.indexes.items():
            paths = self.stored_paths(self.in_own_names(stored, definition))
            if any(self.versions.changes(definition.oldest, path) for path in paths):
                names.add(name)
        return names

    def has_migrated_input(self, name: str, definition: Definition) -> bool:
        """Whether a pending migration declares a change of a field that the function of a declared index may read."""
        index = self.indexes.get(name)
        if index is None or not index.definition.needs_function:
            return False
        paths = self.versions.changed_fields(definition.oldest)
        return bool(paths and inference.read_fields(self.records.description, (index.function, index.condition), paths))

    # ---- types ------------------------------------------------------------------------------------------------------

    def order(self, name: str | None, index: IndexDefinition) -> Order:
        """The order of an index. It stays the same object until the index changes."""
        order = self._orders.get(name)
        if order is None or order.index != index:
            types = [field_types(self.record_type, self.codec_name, field, index.each) for field in index.fields]
            order = self._orders[name] = Order(self.layout, name, index, types)
        return order

    @cached_property
    def key_order(self) -> Order:
        """The order of the records.

        It is computed at its first use, because annotations may name classes that do not exist yet when the table is
        declared.
        """
        return self.order(None, self.key.index)

    def stored_field(self, field: str, each: str | bool = False) -> StoredField:
        """A field of the record type, for the annex."""
        if (field, each) not in self._stored_fields:
            self._stored_fields[field, each] = stored_field(self.record_type, self.codec_name, field, each)
        return self._stored_fields[field, each]

    # ---- hashes of code, which are taken once because they include the values of variables --------------------------

    @cached_property
    def code_digest(self) -> str:
        """A hash of the migrations and the validators."""
        of_key = self.validators_of(self.named_fields(self.key.index))
        return digest(inference.code_digest(self.versions, self.records.description), of_key)

    @cached_property
    def index_codes(self) -> dict[str, inference.IndexCode]:
        """For each declared index, the code and the defaults on which its values depend."""
        codes = {}
        for name, index in self.indexes.items():
            used = index.definition.used_fields
            fields = [self.stored_field(*field).readable() for field in used.items()]
            code = inference.IndexCode("", is_understood=True)
            if index.definition.needs_function or not all(field.read_as for field in fields):
                names = None if index.definition.needs_function else index.definition.attributes
                code = inference.index_code(self.records.description, (index.function, index.condition), names)
            validators = self.validators_of(self.index_inputs[name])
            codes[name] = code._replace(digest=digest(code.digest, [field.defaults for field in fields], *validators))
        return codes

    @cached_property
    def validator_digests(self) -> dict[str, str]:
        """For each field of the record type, a hash of the validators that may change it, or ""."""
        return inference.validator_digests(self.record_type)

    @cached_property
    def index_inputs(self) -> dict[str, list[str]]:
        """For each declared index, the fields in `validator_digests` on which its values may depend."""
        inputs = {}
        for name, index in self.indexes.items():
            names = self.named_fields(index.definition)
            if index.definition.needs_function:
                functions = (index.function, index.condition)
                names.update(inference.read_fields(self.records.description, functions, self.validator_digests))
            inputs[name] = sorted(names)
        return inputs

    def named_fields(self, index: IndexDefinition) -> set[str]:
        """The fields in `validator_digests` that an index names, and the objects around them."""
        return {path for path in self.validator_digests if index.attributes.issuperset(path.split("."))}

    def validators_of(self, fields: Iterable[str]) -> list[str]:
        """The hashes of the validators that may change these fields."""
        return list(filter(None, map(self.validator_digests.get, sorted(fields))))

    @cached_property
    def function_codes(self) -> dict[str, inference.FunctionCode]:
        """The functions of the declared indexes that have any."""
        return {
            name: inference.function_code(
                self.records.description, (one.function, one.condition), one.definition.version, one.revision
            )
            for name, one in self.indexes.items()
            if one.definition.needs_function
        }

    def check_functions(self, definition: Definition, history: History) -> None:
        """Raises TableError if the function of a stored index was edited under the same version and revision."""
        for name, (label, own) in self.function_codes.items():
            if name in definition.maintained and history.functions.get(name, {}).get(label, own) != own:
                text = (
                    "has another function than this program, so their entries may differ: raise the version= of the "
                    "index and drop the stored index. If both functions always give equal results, raise its revision="
                )
                raise TableError(text, table=self.layout.name, index=name)
