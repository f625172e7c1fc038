"""A program whose index already differed from its records with a client of 0.6 still starts after the upgrade."""

import pytest
from msgspec.structs import replace

import nokv
from nokv.tables.definition import Layout


def table_with(db, function, *, unique=False):
    indexes = {"name": nokv.Index(function, unique=unique)}
    return nokv.Table(db, "t", nokv.Json(dict), key="id", indexes=indexes, migrations={2: nokv.Migration(changes=())})


def create_without_hashes_of_code(db, *, unique=False):
    table = table_with(db, lambda record: record["name"], unique=unique)
    table.create()
    table.put({"id": 1, "name": "Ada"})
    layout = Layout("t")
    history = layout.decoded_history(db.get(layout.history))
    db.put(layout.history, replace(history, index_codes={}).encode())


def test_an_inherited_difference_gets_a_warning_and_the_next_change_is_refused(db, caplog):
    create_without_hashes_of_code(db)

    for _ in range(2):
        table_with(db, lambda record: record["name"].lower()).create()

    assert "lookups may be wrong" in caplog.text
    with pytest.raises(nokv.TableError, match="disagrees"):
        table_with(db, lambda record: record["name"].upper()).create()


def test_an_inherited_difference_of_a_unique_index_is_refused(db):
    create_without_hashes_of_code(db, unique=True)

    with pytest.raises(nokv.TableError, match="disagrees"):
        table_with(db, lambda record: record["name"].lower(), unique=True).create()
