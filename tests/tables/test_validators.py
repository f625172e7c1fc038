"""A release cannot change the validators of an indexed field unnoticed, even if all present records agree."""

from dataclasses import dataclass, make_dataclass
from threading import Lock
from typing import Annotated

import pytest

import nokv
from nokv.tables.inference import validator_digests
from nokv.tables.inference.code import returns_argument
from tests.tables.support import assert_correct

pydantic = pytest.importorskip("pydantic")

pytestmark = pytest.mark.parametrize("db", ["one region"], indirect=True)

EDITED = "depends on the field 'email', whose validators differ"


@dataclass
class Plain:
    id: int
    email: str
    name: str = ""


@dataclass
class InPostInit(Plain):
    def __post_init__(self):
        self.email = self.email.lower()


class Model(pydantic.BaseModel):
    id: int
    email: str
    name: str = ""


class InFieldValidator(Model):
    @pydantic.field_validator("email")
    @classmethod
    def lower(cls, email):
        return email.lower()


class InDocument(Model):
    @pydantic.model_validator(mode="before")
    @classmethod
    def lower(cls, document):
        return {name: one.lower() if isinstance(one, str) else one for name, one in document.items()}


class InAnnotation(Model):
    email: Annotated[str, pydantic.AfterValidator(str.lower)]


class InConstraint(Model):
    email: Annotated[str, pydantic.StringConstraints(to_lower=True)]


class InConfiguration(Model):
    model_config = pydantic.ConfigDict(str_to_lower=True)


class InInit(Model):
    def __init__(self, **fields):
        super().__init__(**fields | {"email": fields["email"].lower()})


with pytest.deprecated_call():

    class InOldValidator(Model):
        @pydantic.validator("email")
        @classmethod
        def lower(cls, email):
            return email.lower()


LOWERING = [
    *(InPostInit, InFieldValidator, InDocument, InAnnotation),
    *(InConstraint, InConfiguration, InInit, InOldValidator),
]


class OnlyChecks(Model):
    @pydantic.field_validator("email")
    @classmethod
    def check(cls, email):
        if " " in email:
            raise ValueError(f"{email} has a space")
        return email

    @pydantic.model_validator(mode="after")
    def compare(self):
        assert self.email != self.name
        return self


class ChangesAnotherField(Model):
    name: Annotated[str, pydantic.AfterValidator(str.strip), pydantic.StringConstraints(to_upper=True)] = ""


class WithContact(Model):
    contact: InFieldValidator | None = None


def declared(db, kind, migration=None, **indexes):
    migrations = {2: migration} if migration else {}
    return nokv.Table(db, "t", nokv.Json(kind), key="id", indexes=indexes, migrations=migrations)


def started(db, kind, migration=None, **indexes):
    table = declared(db, kind, migration, **indexes)
    table.create()
    return table


def by_email(db, kind, **options):
    return started(db, kind, email=nokv.Index("email", **options))


@pytest.mark.parametrize("kind", LOWERING)
def test_a_new_validator_is_refused_and_the_old_release_continues(db, kind):
    old = by_email(db, Model)
    new = declared(db, kind, email=nokv.Index("email"))

    assert EDITED in new.plan().refusals[0]
    for call in (new.create, new.migrate, lambda: new.put(kind(id=2, email="ada"))):
        with pytest.raises(nokv.TableError, match=EDITED):
            call()

    old.put(Model(id=1, email="Bob"))
    assert by_email(db, Model).find("email", "Bob").count() == 1


@pytest.mark.parametrize("kind", LOWERING)
def test_a_removed_validator_is_refused(db, kind):
    by_email(db, kind)

    with pytest.raises(nokv.TableError, match=EDITED):
        by_email(db, Model)


@pytest.mark.parametrize("kind", LOWERING)
def test_a_stored_record_overrules_a_raised_revision(db, kind):
    by_email(db, Model).put(Model(id=1, email="Bob"))

    with pytest.raises(nokv.TableError, match="disagrees with this program about the record 1"):
        by_email(db, kind, revision=1)


def test_a_raised_revision_lets_both_releases_start_in_any_order(db):
    by_email(db, Model)

    for _ in range(2):
        new = by_email(db, InPostInit, revision=1)
        by_email(db, Model).put(Model(id=1, email="bob"))

    assert new.find("email", "bob").all() == [InPostInit(1, "bob")]
    with pytest.raises(nokv.TableError, match="pass revision=2"):
        by_email(db, InAnnotation, revision=1)


@pytest.mark.parametrize("kind", [OnlyChecks, ChangesAnotherField, WithContact, Plain])
def test_validators_that_cannot_change_the_field_need_no_revision(db, kind):
    by_email(db, Model).put(Model(id=1, email="Bob"))

    assert by_email(db, kind).find("email", "Bob").count() == 1


@pytest.mark.parametrize("kind", LOWERING)
def test_with_a_migration_lookups_find_the_writes_of_the_old_release(db, kind):
    old = by_email(db, Model)
    lower = nokv.Migration(lambda row: row | {"email": row["email"].lower()}, dict, changes=["email"])
    new = started(db, kind, lower, lowered=nokv.Index("email"))

    by_email(db, Model).put(Model(id=1, email="Bob"))
    new.put(kind(id=2, email="BOB"))
    assert [new.find("lowered", "bob").count(), old.find("email", "Bob").count()] == [2, 1]

    new.migrate()
    assert started(db, kind, lower, lowered=nokv.Index("email")).find("lowered", "bob").count() == 2
    assert_correct(new)


def test_a_migration_of_no_field_hides_no_new_validator(db):
    by_email(db, Model)

    with pytest.raises(nokv.TableError, match=EDITED):
        started(db, InPostInit, nokv.Migration(changes=()), email=nokv.Index("email"))


def test_an_index_can_be_added_only_after_releases_with_other_validators_are_retired(db):
    started(db, Model)
    new = started(db, InPostInit)
    with pytest.raises(nokv.TableError, match=EDITED):
        by_email(db, InPostInit)

    new.retire_other_releases()

    assert by_email(db, InPostInit).index_states() == {"email": "ready"}


def test_a_refused_release_can_retire_the_others_and_build_the_index_again(db):
    by_email(db, Model, unique=True).put(Model(id=1, email="Bob"))
    new = declared(db, InPostInit, email=nokv.Index("email", unique=True))

    new.retire_other_releases()
    with pytest.raises(nokv.TableError, match="disagrees"):
        new.create()
    new.drop_index("email")
    new.create()

    assert new.find("email", "bob").all() == [InPostInit(1, "bob")]
    with pytest.raises(nokv.TableError, match=EDITED):
        declared(db, Model, email=nokv.Index("email", unique=True)).put(Model(id=2, email="BOB"))


def test_a_rename_hides_no_new_validator(db):
    started(db, make_dataclass("Row", [("id", int), ("mail", str)]), email=nokv.Index("mail"))

    with pytest.raises(nokv.TableError, match=EDITED):
        started(db, InPostInit, nokv.Rename({"mail": "email"}), email=nokv.Index("email"))


def test_a_computed_field_depends_on_the_validators_of_its_input(db):
    class Computed(Model):
        @pydantic.model_validator(mode="after")
        def compute(self):
            self.email = f"{self.name}@example.org"
            return self

    class FromLowered(Computed):
        name: Annotated[str, pydantic.StringConstraints(to_lower=True)] = ""

    by_email(db, Computed)

    with pytest.raises(nokv.TableError, match=EDITED):
        by_email(db, FromLowered)


@pytest.mark.parametrize("kind", LOWERING)
def test_a_validator_that_changes_a_stored_primary_key_is_refused_until_the_record_has_moved(db, kind):
    old, new = (nokv.Table(db, "t", nokv.Json(one), key="email") for one in (Model, kind))
    old.create()
    old.put(Model(id=1, email="Bob"))
    with pytest.raises(nokv.TableError, match="primary key 'Bob', which a validator changes to 'bob'"):
        new.create()

    record = new.get("Bob")
    new.delete("Bob")
    new.put(record)
    new.create()

    assert new.scan().all() == [new.get("bob")] == [record]


def test_a_variable_that_differs_between_processes_is_no_edit(db):
    def with_lock(lock):
        return make_dataclass("Row", [], bases=(Plain,), namespace={"__post_init__": lambda _row: lock and None})

    by_email(db, with_lock(None))

    assert by_email(db, with_lock(Lock())).index_states() == {"email": "ready"}


def test_a_field_may_have_the_name_of_an_attribute_of_pydantic(db):
    kind = make_dataclass("Row", [("model_config", str, "small"), ("model_fields", int, 1)], bases=(Plain,))

    assert by_email(db, kind).index_states() == {"email": "ready"}


def test_a_new_validator_of_the_input_of_an_index_function_is_refused(db):
    def initial(row):
        return row.email[:1]

    started(db, Model, initial=nokv.Index(initial))
    started(db, ChangesAnotherField, initial=nokv.Index(initial))

    with pytest.raises(nokv.TableError, match=EDITED):
        started(db, InPostInit, initial=nokv.Index(initial))


def test_a_program_without_the_index_does_not_replace_its_validators(db):
    by_email(db, InPostInit)
    started(db, Model)

    by_email(db, InPostInit)
    with pytest.raises(nokv.TableError, match=EDITED):
        by_email(db, Model)


def test_validators_are_found_in_nested_objects_and_in_elements(db):
    def keep_first(tags):
        del tags[1:]
        return tags

    type Tree = list[Tree] | Annotated[str, pydantic.AfterValidator(str.lower)]
    tags = Annotated[list[str], pydantic.AfterValidator(keep_first)]
    kind = make_dataclass("Row", [("users", dict[str, InPostInit | None]), ("tree", Tree), ("tags", tags)])

    assert {name for name, code in validator_digests(kind).items() if code} == {"users.email", "tree", "tags"}


def test_the_internal_state_of_a_library_type_has_no_fields(db):
    kind = pydantic.create_model("Row", site=pydantic.HttpUrl, secret=pydantic.SecretStr)

    assert list(validator_digests(kind)) == ["secret", "site"]


def reassigns(value):
    value = value.lower()
    return value  # noqa: RET504


def test_only_a_function_that_always_returns_its_argument_counts_as_a_check(db):
    changing = [reassigns, lambda value: value or "", lambda value: "" if value else value, lambda *values: values]

    assert returns_argument(lambda value: value) and not any(map(returns_argument, [*changing, str.lower]))
