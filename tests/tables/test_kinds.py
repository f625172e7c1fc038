"""Tagged unions of Structs as the record type."""

import re
from typing import Any
from uuid import UUID

import pytest
from msgspec import Struct

import nokv
from nokv.tables._sync.check import check
from nokv.tables.definition import Layout
from nokv.testing import MemoryClient
from tests.tables.support import assert_correct


class Item(Struct, tag_field="kind", omit_defaults=True):
    shop: str
    id: int


class Ticket(Item, tag="ticket"):
    state: str = "open"
    number: int | None = None
    tags: tuple[str, ...] = ()


class Comment(Item, tag="comment"):
    text: str = ""


class NewComment(Comment, tag="comment"):
    state: str | None = None


STATE = nokv.Index("shop", "state", local=True)


def created(db: MemoryClient, kinds: Any, key: Any = ("shop", "id"), codec: Any = nokv.Json, **indexes: Any) -> Any:
    table = nokv.Table(db, "desk", codec(kinds), key=key, indexes=indexes)
    table.create()
    return table


def check_without_type(db: MemoryClient) -> nokv.CheckReport:
    with db.snapshot() as snapshot:
        return check(snapshot, Layout("desk"))


@pytest.mark.parametrize("codec", [nokv.Json, nokv.Msgpack])
def test_the_tag_is_a_field_of_keys_and_indexes(db: MemoryClient, codec: Any) -> None:
    state = nokv.Index("shop", "state", where={"kind": "ticket"}, local=True)
    desk = created(db, Ticket | Comment, ("shop", "kind", "id"), codec, state=state, kind=nokv.Index("kind"))

    desk.put_many([Ticket("a", 1), Comment("a", 1)])

    assert desk.get(("a", "ticket", 1)) == Ticket("a", 1)
    assert desk.scan("a", "comment").all() == desk.find("kind", "comment").all() == [Comment("a", 1)]
    assert desk.find("state", "a").all() == [Ticket("a", 1)]
    with pytest.raises(nokv.UsageError, match="changed the primary key"):
        desk.update(("a", "ticket", 1), lambda _ticket: Comment("a", 1))
    assert_correct(desk)
    assert check_without_type(db).ok


def test_a_record_that_changes_its_kind_loses_its_fields_and_entries(db: MemoryClient) -> None:
    indexes = {
        "state": STATE,
        "number": nokv.Index("number", unique=True),
        "tag": nokv.Index("tags", each="tags"),
        "tags": nokv.Index("tags"),
        "open": nokv.Index("id", where={"state": "open"}),
    }
    desk = created(db, Ticket | Comment, **indexes)
    desk.put_many([Ticket("a", 1, number=7, tags=("x", "y")), Comment("a", 2), Comment("a", 3, "hello")])

    desk.update(("a", 1), lambda _ticket: Comment("a", 1))
    desk.put(Ticket("a", 3, "closed", number=7))

    assert desk.find("state", "a", None).all() == [Comment("a", 1), Comment("a", 2)]
    assert desk.find("tag").count() == desk.find("open").count() == 0
    assert not any(b"hello" in value for _key, value in db.scan(prefix=desk.partition_key("a")))
    assert_correct(desk)
    assert check_without_type(db).ok


def test_a_new_kind_does_not_get_the_default_of_another_kind(db: MemoryClient) -> None:
    created(db, Ticket, state=STATE).put(Ticket("a", 1))

    desk = created(db, Ticket | Comment, state=STATE)
    desk.put(Comment("a", 2))

    assert desk.find("state", "a", "open").all() == [Ticket("a", 1)]
    assert_correct(desk)
    assert check_without_type(db).ok


def test_a_release_that_is_older_than_an_indexed_field_does_not_write_that_kind(db: MemoryClient) -> None:
    old = created(db, Ticket | Comment)
    new = created(db, Ticket | NewComment, state=STATE)

    old.put(Ticket("a", 1))
    with pytest.raises(nokv.TableError, match="needs the field 'state'"):
        old.put(Comment("a", 2))
    assert_correct(new)


def test_an_older_release_does_not_index_a_stored_value_as_none(db: MemoryClient) -> None:
    old = created(db, Ticket | Comment, state=STATE)
    new = created(db, Ticket | NewComment, state=STATE)
    new.put(NewComment("a", 1, state="hidden"))

    old.put(Comment("a", 2))
    with pytest.raises(nokv.TableError, match="needs the field 'state'"):
        old.put(Comment("a", 1, "edited"))
    assert new.find("state", "a", "hidden").count() == 1
    assert_correct(new)


def test_a_migration_and_a_build_handle_all_kinds(db: MemoryClient) -> None:
    created(db, Ticket | Comment).put_many([Ticket("a", 1, "new"), Comment("a", 2)])
    step = nokv.Migration(lambda row: row | {"state": "open"} if row["kind"] == "ticket" else row, changes="state")
    codec = nokv.Json(Ticket | Comment)
    desk = nokv.Table(db, "desk", codec, key=("shop", "id"), indexes={"state": STATE}, migrations={2: step})

    desk.create()
    desk.migrate()

    assert desk.find("state", "a").all() == [Comment("a", 2), Ticket("a", 1)]
    assert_correct(desk)


class Invoice(Item, tag="invoice"):
    customer: UUID
    number: str = "1"


ADA = UUID(int=1)


@pytest.mark.parametrize(
    ("index", "right", "wrong", "named"),
    [
        (nokv.Index("customer"), [ADA], [str(ADA)], str(ADA)),
        (nokv.Index("customer"), [None], [nokv.AnyOf("ada", "adam")], "'ada"),
        (nokv.Index("tags", each="tags"), ["x"], [17], "17"),
        (STATE, ["a", nokv.AnyOf("open", "late")], ["a", nokv.AnyOf(("open", "late"))], "('open', 'late')"),
        (nokv.Index("state"), [nokv.AnyOf("open", "late")], [nokv.AnyOf(("open", "late"))], "('open', 'late')"),
        (nokv.Index("number", where={"kind": "ticket"}), [7], ["7"], "'7'"),
        (nokv.Index("kind", "number"), ["invoice", "1"], ["ticket", "7"], "'7'"),
    ],
)
def test_a_lookup_with_a_type_that_no_selected_kind_has_is_refused(
    db: MemoryClient, index: Any, right: Any, wrong: Any, named: str
) -> None:
    desk = created(db, Ticket | Invoice, one=index, other=index, tags=nokv.Index("tags"))
    desk.put_many([Ticket("a", 1, number=7, tags=("x", "y")), Invoice("a", 2, ADA)])
    assert desk.find("one", *right).count() == desk.find("tags", ("x", "y")).count() == 1

    for _ in range(2):
        with pytest.raises(TypeError, match=re.escape(named)):
            desk.find("one", *wrong).all()
        with pytest.raises(TypeError, match=re.escape(named)):
            desk.find("other", *wrong).count()


@pytest.mark.slow
@pytest.mark.parametrize(("field", "value"), [("kind", "Ticket"), ("state", 17), ("customer", str(ADA))])
def test_a_where_that_no_kind_can_match_is_refused(db: MemoryClient, field: str, value: object) -> None:
    (desk := created(db, Ticket | Invoice)).put(Ticket("a", 1))

    with pytest.raises(nokv.UsageError, match=f"where has {value!r}"):
        created(db, Ticket | Invoice, some=nokv.Index("id", where={field: value}))

    assert desk.index_states() == {}


def test_a_stored_index_may_select_the_kind_of_another_release(db: MemoryClient) -> None:
    index = nokv.Index("id", where={"kind": "comment"})
    created(db, Ticket | Comment, comments=index)

    (desk := created(db, Ticket, comments=index)).put(Ticket("a", 1))

    assert desk.find("comments").all() == []
