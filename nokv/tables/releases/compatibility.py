"""Decides whether two releases can use a table side by side. docs/reference/table-changes.md shows all RULES.

`obstacles` compares what the releases declare. It reads no record and runs no code of a program, so it cannot see what
a validator or a migration does. dry_run.py runs the validators and migrations on the stored records.

Each release reads what the other one writes. So the rules for fields hold in both directions, and at every level.
The primary key and the codec cannot change at all: `Schema.accept` refuses that.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from nokv.tables.history import Step, StoredType, TypeField
from nokv.tables.records.versions import is_declared, overlaps, renamed


class Severity(IntEnum):
    """How an obstacle is reported. Each level also has the effects of the lower levels."""

    RISK = 0
    """`plan` reports it. Only some records or writes are affected, or the other release has probably ended."""
    WARNING = 1
    """`create` also logs a warning."""
    STOPS = 2
    """`create(require_compatible=True)` also raises an error."""


class Rule(NamedTuple):
    """Says whether one kind of change is safe. Each change is judged by the first rule in RULES that `applies`."""

    subject: type
    applies: Callable[[Any], object]
    change: str
    remedy: str = ""
    """What makes the change safe. It is empty if the change is always safe."""
    obstacle: str = ""
    """The message that `plan` reports. `{0}` stands for the change, which is an instance of `subject`."""
    severity: Severity = Severity.STOPS


class KeptField(NamedTuple):
    """A field that both releases have."""

    path: str
    before: TypeField
    now: TypeField


class SingleField(NamedTuple):
    """A field that is added or removed. `siblings` are the fields of its object in the release that lacks it."""

    path: str
    field: TypeField
    siblings: list[TypeField]
    is_added: bool
    containers: set[str]
    """The kinds of containers in which the field is nested, such as "list" and "dict"."""


class ConflictingStep(NamedTuple):
    """A version for which the releases declare different migrations."""

    version: int


class IndexChange(NamedTuple):
    """An index that the newer release adds, or whose fields its migrations change."""

    name: str
    has_changed_field: bool = False
    needs_function: bool = False
    opaque_fields: tuple[str, ...] = ()
    """The stored paths of the fields that only the record type can read."""


_MIGRATE: Final = (
    "Add a migration with a `downgrade` and the field in `changes`. Write new values only after `migrate()`"
)
RULES: Final = (
    Rule(
        KeptField,
        lambda one: sorted(map(_without_limits, one.before.types)) != sorted(map(_without_limits, one.now.types)),
        "A field gets another type, more or fewer enum values, or `None`",
        _MIGRATE,
        "the field {0.path!r} changes from {before} to {now}",
    ),
    Rule(
        KeptField,
        lambda one: one.before.position != one.now.position,
        "A field moves in a Struct with `array_like` or in a NamedTuple",
        "Keep the order",
        "the field {0.path!r} changes its position in a Struct with array_like",
    ),
    Rule(
        KeptField,
        lambda one: not one.now.has_default_of(one.before) and (_is_omitted(one.before) or _is_omitted(one.now)),
        "A default changes, comes or goes, and a release omits the field (`omit_defaults`, `UNSET`, `NotRequired`)",
        "Keep the default",
        "the field {0.path!r} changes its default, which one of the releases does not store",
    ),
    Rule(
        KeptField,
        lambda one: one.before.types != one.now.types,
        "A field gets another limit such as `max_length`, or another tag",
        _MIGRATE,
        "the field {0.path!r} changes from {before} to {now}",
        severity=Severity.WARNING,
    ),
    Rule(KeptField, bool, "Any other default changes, comes or goes"),
    Rule(
        SingleField,
        lambda one: one.field.default is None,
        "A field without a default is added or removed",
        "Add it with a default. Before you remove it, roll out a release in which it has one",
        "the field {0.path!r} has no default, and only one of the releases writes it",
    ),
    Rule(
        SingleField,
        lambda one: any(other.is_closed for other in one.siblings),
        'A field is added or removed, and the release without it has `forbid_unknown_fields` or `extra="forbid"`',
        "First roll out a release without that option",
        "the field {0.path!r} is unknown to a release with forbid_unknown_fields",
    ),
    Rule(
        SingleField,
        lambda one: one.is_added and one.field.position is not None and (one.containers or _is_occupied(one)),
        "A Struct with `array_like` gets a field, but not at its end, or inside a list or dict",
        "Append the field to an outer Struct",
        "the field {0.path!r} is in a Struct with array_like, where older writers erase it",
    ),
    Rule(
        SingleField,
        lambda one: one.field.is_computed,
        "A field whose `default_factory` is a function, such as `uuid4`, is added or removed",
        "Use a constant default until no release without the field runs",
        "the field {0.path!r} has a default_factory, so a record that lacks it may get another value in each read",
        severity=Severity.RISK,
    ),
    Rule(
        SingleField,
        lambda one: one.containers - {"dict"},
        "A field with a default is added to or removed from the elements of a list",
        "Keep the field at its default until the release without it is retired",
        "the field {0.path!r} is in a list, so the release that lacks it cannot change an element and keep its value",
        severity=Severity.RISK,
    ),
    Rule(SingleField, bool, "Any other field with a default is added or removed"),
    Rule(
        Step,
        lambda one: not one.is_reversible,
        "A migration has no `downgrade`",
        "Add one, or stop the older release first",
        "a migration has no downgrade",
    ),
    Rule(
        ConflictingStep,
        bool,
        "Two releases have migrations of different fields to the same version",
        "Give all programs of a table the same migrations",
        "another release has a migration to version {0.version} that changes other fields",
    ),
    Rule(Step, bool, "A `Rename`, or a migration with a `downgrade`. The rules above skip the fields in its `changes`"),
    Rule(
        IndexChange,
        lambda one: one.has_changed_field,
        "An index keeps its name, and has a field that is in `changes`",
        "Declare the index under a new name. If its field goes away, drop the index first",
        "a migration changes a field of the index {0.name!r}: drop it, or each lookup in it reads all records",
    ),
    Rule(
        IndexChange,
        lambda one: one.needs_function,
        "An index with a function is added",
        "Add `Migration(changes=())`, so that the index waits for `migrate()`",
        "older writers lack the function of the index {0.name!r}: add Migration(changes=())",
    ),
    Rule(
        IndexChange,
        lambda one: one.opaque_fields,
        "An index is added on a new field that is not plain",
        "Add `Migration(changes=())`, so that the index waits for `migrate()`",
        "older writers that lack the field {0.opaque_fields[0]!r} cannot maintain the index {0.name!r}: "
        "add Migration(changes=())",
    ),
    Rule(IndexChange, bool, "Any other index is added"),
)

_WORDS_OF_0_5: Final = {
    *("int", "float", "bool", "str", "bytes", "NoneType", "object", "list", "set", "frozenset", "tuple", "dict"),
    *("datetime", "date", "time", "timedelta", "UUID", "Decimal"),
}


def obstacles(
    older: StoredType, newer: StoredType, steps: Sequence[Step], indexes: Sequence[IndexChange] = ()
) -> dict[str, Severity]:
    """The reasons why two releases cannot run side by side. `steps` are the migrations from `older` to `newer`."""
    older = _with_plain_dicts(older)
    newer = _with_plain_dicts(newer)
    before = older.fields
    for step in steps:
        before = {renamed(path, step.renamed): field for path, field in before.items()}
    before = _with_tuple_names(before, newer.fields)
    indexes = [one._replace(opaque_fields=tuple(f for f in one.opaque_fields if f not in before)) for one in indexes]
    conflicts = [
        ConflictingStep(to) for to, one in older.steps.items() if _are_unrelated(one, newer.steps.get(to, one))
    ]
    found = {}
    for subject in (*steps, *conflicts, *_fields(older, before, newer, steps), *indexes):
        rule = next(one for one in RULES if isinstance(subject, one.subject) and one.applies(subject))
        if rule.remedy:
            types = [" | ".join(one.types) for one in subject[1:]] if isinstance(subject, KeptField) else []
            found[rule.obstacle.format(subject, **dict(zip(("before", "now"), types, strict=False)))] = rule.severity
    return found


def _with_plain_dicts(stored: StoredType) -> StoredType:
    """Describe each frozendict as a dict, because both are stored alike."""

    def plain(texts: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(sorted(text.replace("frozendict", "dict") for text in texts))

    fields = {path: replace(field, types=plain(field.types)) for path, field in stored.fields.items()}
    # The stored paths below a frozendict have no "*" for its keys.
    for owner, field in sorted(stored.fields.items(), reverse=True):
        if any("frozendict[" in text for text in field.types):
            without_keys = re.compile(rf"^{re.escape(owner)}\.(?!\*)")
            fields = {without_keys.sub(r"\g<0>*.", path): one for path, one in fields.items()}
    return replace(stored, fields=fields, root=plain(stored.root))


def _with_tuple_names(before: dict[str, TypeField], now: dict[str, TypeField]) -> dict[str, TypeField]:
    """Give the renamed fields of NamedTuples their new names in `before`.

    A NamedTuple is stored without its field names, so renaming a field must not count as a change.
    """
    for new, field in sorted(now.items()):  # an outer field comes before its inner fields
        if new in before or field.position is None or not field.is_closed:
            continue
        for old in sorted(before.keys() - now.keys()):
            if old.rpartition(".")[0] == new.rpartition(".")[0] and before[old].position == field.position:
                before = {renamed(path, {old: new}): one for path, one in before.items()}
                break
    return before


def _fields(
    older: StoredType, before: dict[str, TypeField], newer: StoredType, steps: Sequence[Step]
) -> Iterator[KeptField | SingleField]:
    """The fields that no migration converts. `before` has those of `older` under their new names."""
    now = newer.fields
    if not before or not now:
        return  # a type such as dict declares nothing

    converted = list[str]()
    for step in steps:
        converted = [*(renamed(path, step.renamed) for path in converted), *step.may_change]

    is_exact = older.root and newer.root
    if is_exact and "*" not in converted:
        yield KeptField("", TypeField(older.root, None), TypeField(newer.root, None))
    for path in sorted(path for path in before.keys() | now.keys() if not is_declared(path, converted)):
        if path in before and path in now:
            is_alike = _hides_fields(before[path]) or (not is_exact and _may_be_alike(before[path], now[path]))
            yield KeptField(path, replace(before[path], types=now[path].types) if is_alike else before[path], now[path])
        elif _both_have_owner(path, before, now):
            yield _single_field(path, before, now)


def _both_have_owner(path: str, before: dict[str, TypeField], now: dict[str, TypeField]) -> bool:
    """Whether both releases have the object that a field belongs to."""
    owner = re.sub(r"(\.\*)*\.[^.]*$", "", f".{path}")[1:]
    return not owner or all(owner in fields and "object" in "".join(fields[owner].types) for fields in (before, now))


def _single_field(path: str, before: dict[str, TypeField], now: dict[str, TypeField]) -> SingleField:
    """Describe a field that only one of the releases has."""
    having, lacking = (now, before) if path in now else (before, now)
    parent = path.rpartition(".")[0]
    siblings = [field for name, field in lacking.items() if name.rpartition(".")[0] == parent]
    outer = "".join(text for name, field in having.items() if path.startswith(f"{name}.") for text in field.types)
    return SingleField(path, having[path], siblings, path in now, set(re.findall(r"(\w+)\[", outer)))


def _hides_fields(field: TypeField) -> bool:
    """Whether a history of 0.10 has only the name of pydantic's schema, as for a class with a `before` validator."""
    return any("model-fields" in text or "dataclass-args" in text for text in field.types)


def _may_be_alike(*fields: TypeField) -> bool:
    """Whether two fields may have the same type, if NoKV 0.5 has described one of them.

    The comparison is loose, because 0.5 used another order, left out limits, included the names of unusual classes, and
    described only one member of a union of objects.
    """
    texts = [" ".join(field.types) for field in fields]
    first, second = ({*re.findall(r"'[^']*'|\w+", _without_limits(one))} - {"Any", "object"} for one in texts)
    is_unusual = any(word[0].isalpha() and word not in _WORDS_OF_0_5 for word in first ^ second)
    return first == second or is_unusual or "(member=" in "".join(texts)


def _without_limits(text: str) -> str:
    """Remove limits such as "(ge=0)" from a type. Histories store types only as text, so the text must be parsed."""
    quoted = r""""(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'"""  # a constant or a pattern, which may have parentheses
    return re.sub(rf"({quoted})|\(\w+=(?:{quoted}|[^)])*\)", r"\1", text)


def _are_unrelated(one: Step, other: Step) -> bool:
    """Whether two migrations name no common field.

    Migrations with a common field count as the same migration, whose `changes` a later release has corrected.
    """
    names, others = ({*(step.changes or ()), *step.renamed} for step in (one, other))
    return bool(names and others) and not any(overlaps(name, others) for name in names)


def _is_omitted(field: TypeField) -> bool:
    return field.omits_default and field.default is not None


def _is_occupied(one: SingleField) -> bool:
    return any(other.position == one.field.position for other in one.siblings)
