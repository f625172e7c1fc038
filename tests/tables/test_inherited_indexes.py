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


@pytest.mark.parametrize("unique", [False, True])
def test_an_inherited_difference_gets_a_warning_and_the_next_change_is_refused(db, caplog, unique):
    create_without_hashes_of_code(db, unique=unique)

    for _ in range(2):
        table_with(db, lambda record: record["name"].lower(), unique=unique).create()

    assert "lookups may be wrong" in caplog.text
    with pytest.raises(nokv.TableError, match="disagrees"):
        table_with(db, lambda record: record["name"].upper(), unique=unique).create()


def test_a_program_can_start_and_rebuild_a_unique_index_with_an_inherited_difference(db, caplog):
    create_without_hashes_of_code(db, unique=True)
    table = table_with(db, lambda record: record["name"].lower(), unique=True)

    table.create()
    table.drop_index("name")
    table.create()

    assert "duplicates may be accepted" in caplog.text
    with pytest.raises(nokv.UniqueError):
        table.insert({"id": 2, "name": "ADA"})
