"""The *kinds* of a record type, which are the Structs of a tagged union. If a record's kind lacks an indexed field that
another kind has, the record is indexed under None.

But a kind may also lack a field only in this program, because a newer release has added the field. Indexing the record
under None would then be wrong, so the write fails instead. This case is assumed if the kind had the field when the
index was created, or if the stored record has a value for the field.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, get_origin

from msgspec import Struct

from nokv.client.spaces.hints import members
from nokv.tables.definition import IndexDefinition, StoredField, Tag


def kinds_of(record_type: Any) -> dict[Tag, type[Struct]]:
    """The tagged Structs of a record type, by their tags."""
    classes = [get_origin(one.hint) or one.hint for one in members(record_type)]
    return {kind.__struct_config__.tag: kind for kind in classes if tag_field_of(kind)}


def tag_field_of(kind: object) -> str | None:
    """The name under which a class stores its tag. Returns None if the class is not a tagged Struct."""
    if isinstance(kind, type) and issubclass(kind, Struct):
        return kind.__struct_config__.tag_field
    return None


def has_field(kind: type, field: str) -> bool:
    """Whether a kind has the first step of a field such as "address.city"."""
    name = _first_step(field)
    return hasattr(kind, name) or name == tag_field_of(kind)


def only_new_kinds_lack(record_type: object, field: str, stored: StoredField) -> bool:
    """Whether some kinds lack a field, and the annex shows that none of them had it when its index was added."""
    lacking = {tag for tag, kind in kinds_of(record_type).items() if not has_field(kind, field)}
    return bool(lacking and stored.kinds) and lacking.isdisjoint(stored.kinds)


class AbsentFields:
    """The fields of one index that count as None in some kinds. `stored` has what the annex knows about them."""

    def __init__(self, record_type: object, index: IndexDefinition, stored: Mapping[str, StoredField]) -> None:
        kinds = kinds_of(record_type)
        self._names = set(map(_first_step, index.used_fields))
        self._stored_names: dict[str, str] = {}
        self.by_kind: Final[dict[type, list[str]]] = {}
        for tag, kind in kinds.items():
            self._stored_names.update(zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True))
            absent = [field for field in index.used_fields if not has_field(kind, field)]
            is_outdated = any(tag in stored[field].kinds for field in absent if field in stored)
            if absent and not is_outdated:
                self.by_kind[kind] = absent

    def as_none[T](self, read: Callable[[Any], T]) -> Callable[[Any], T]:
        """Wrap `read` so that it sees None for each field that the record's Struct does not have."""
        if not self.by_kind:
            return read
        return lambda record: read(self._as_dict(record) if type(record) in self.by_kind else record)

    def stored_in(self, document: object, kind: type) -> list[str]:
        """The absent fields of a kind for which a stored record has values."""
        if not isinstance(document, dict):
            return []
        found = []
        for field in self.by_kind[kind]:
            name = _first_step(field)
            if document.get(self._stored_names.get(name, name)) is not None:
                found.append(field)
        return found

    def _as_dict(self, record: Struct) -> dict[str | None, object]:
        config = record.__struct_config__
        fields = {name: getattr(record, name) for name in self._names if hasattr(record, name)}
        return {config.tag_field: config.tag} | fields


def _first_step(field: str) -> str:
    return field.partition(".")[0]
