"""Releases whose record types are msgspec Structs with options that change the stored form."""

from decimal import Decimal
from math import isnan, nan
from typing import Any

import pytest
from msgspec import defstruct

import nokv

pytestmark = pytest.mark.parametrize("db", ["one region"], indirect=True)

NET, TAX = ("net", int, 0), ("tax", int, 19)


def struct(*fields: Any, **options: Any) -> Any:
    return defstruct("Bill", [("id", int), *fields], **options)


def array(*fields: Any, **options: Any) -> Any:
    return struct(*fields, array_like=True, **options)


def started(db: nokv.Client, kind: Any, **options: Any) -> nokv.Table[Any, Any]:
    table = nokv.Table[Any, Any](db, "t", nokv.Msgpack(kind), key="id", **options)
    table.create(require_compatible=True)
    return table


@pytest.mark.parametrize("options", [{}, {"tag": True}, {"omit_defaults": True}])
def test_an_older_writer_keeps_fields_appended_to_an_array(db: nokv.Client, options: Any) -> None:
    part, new_part = array(NET, **options), array(NET, TAX, **options)
    bill = array(("part", part), ("tags", list[int]), **options)
    new_bill = array(("part", new_part), ("tags", list[int]), TAX, **options)
    old, new = started(db, bill), started(db, new_bill)
    new.put(new_bill(1, new_part(2, 3, 4), [5, 6], 7))
    old.put(bill(1, part(2, 0), [5]))
    assert new.get(1) == new_bill(1, new_part(2, 0, 4), [5], 7)


def test_another_member_of_a_union_inherits_nothing_under_an_alias(db: nokv.Client) -> None:
    card, bank, new_card, new_bank = (struct(*more, tag=tag) for more in ([], [TAX]) for tag in ("card", "bank"))
    bill, new_bill = (struct(("paid_by", one), rename="camel") for one in (card | bank, new_card | new_bank))
    old, new = started(db, bill), started(db, new_bill)
    new.put(new_bill(1, new_card(2, 7)))
    old.put(bill(1, bank(3)))
    assert new.get(1) == new_bill(1, new_bank(3))


@pytest.mark.parametrize(
    ("old", "new", "text"),
    [
        (array(NET, TAX), array(TAX, NET), "changes its position"),
        (array(NET), array(TAX), "erase it"),
        (struct(("lines", list[array()])), struct(("lines", list[array(TAX)])), "erase it"),
        (struct(TAX, omit_defaults=True), struct(("tax", int, 21)), "changes its default"),
        (struct(forbid_unknown_fields=True), struct(TAX), "forbid_unknown_fields"),
    ],
)
def test_a_change_that_an_option_forbids_is_an_obstacle(db: nokv.Client, old: Any, new: Any, text: str) -> None:
    started(db, old)
    with pytest.raises(nokv.TableError, match=text):
        started(db, new)


def test_a_downgrade_may_change_the_form_of_a_number_but_no_value(db: nokv.Client) -> None:
    step = nokv.Migration(
        lambda row: row.update(amount=Decimal(row.pop("cents")) / 100),
        lambda row: row.update(cents=int(Decimal(row.pop("amount")) * 100)),
    )
    bill, as_text = (struct(("amount", kind), ("rate", float), TAX) for kind in (Decimal, str))
    old = started(db, struct(("cents", int), ("rate", float), TAX), indexes={"tax": nokv.Index("tax")})
    (new := started(db, bill, migrations={2: step})).put(bill(1, Decimal("1.50"), nan))
    assert old.get(1).cents == 150 and isnan(new.get(1).rate) and new.check().ok
    with pytest.raises(nokv.RecordError, match="would lose data"):
        new.put(bill(1, Decimal("1.505"), 0.0))
    with pytest.raises(nokv.RecordError, match="would lose data"):
        nokv.Table(db, "t", nokv.Msgpack(as_text), key="id", migrations={2: step}).put(as_text(1, "1.50", 0.0))
