"""`nokv export` and `nokv import` keep expiry times, and never damage a table."""

import pytest

import nokv
from nokv.exchange import loop
from nokv.recipes import Lock
from tests.tables.support import User, assert_correct


@pytest.fixture
def file(tmp_path):
    return tmp_path / "keys.ndjson"


def stored(db):
    return [(pair.key, pair.value, pair.expire_ms) for pair in db.scan()]


def plain_table(db, **options):
    table = nokv.Table(db, "plain", nokv.Json(User), key="id", **options)
    table.create()
    return table


@pytest.mark.parametrize("name", ["keys.ndjson", "keys.csv"])
def test_keys_keep_their_expiry_times_and_expired_keys_are_counted(db, clock, shell, tmp_path, name):
    for key, ttl in [(b"a", None), (b"b", 10), (b"c", 1000)]:
        db.put(key, b"", ttl=ttl)
    shell("export", tmp_path / name)
    clock.advance(20)
    before = stored(db)
    db.delete_range(b"")

    assert shell("import", tmp_path / name) == (0, "2 pairs, and 1 that have expired\n")
    assert stored(db) == before


def test_a_column_of_another_program_is_no_expiry(db, shell, file):
    file.write_text('{"key": "a", "value": "", "expires_at": "2001-01-01T00:00:00Z", "ttl": 1, "expire_ms": 1}')

    shell("import", file)

    assert stored(db) == [(b"a", b"", 0)]


def test_a_lock_can_be_taken_although_its_marker_has_lost_its_expiry(db):
    with Lock(db, b"lock", ttl=5):
        markers = {key: value for key, value in db.scan() if key != b"lock"}
    db.put_many(markers)

    assert markers and Lock(db, b"lock", ttl=5).acquire(timeout=1)


def test_an_import_creates_a_table_and_can_be_continued_and_repeated(db, users, shell, file):
    users.put_many([User(id_, f"m{id_}") for id_ in range(5)])
    shell("export", file)
    before, lines = stored(db), file.read_text().splitlines(keepends=True)
    for done in range(len(lines) + 1):
        for options in ([], ["--skip", done]):
            db.delete_range(b"")
            db.put_many({key: value for key, value, _ in before[:done]})

            assert shell("import", file, *options)[0] == 0 and stored(db) == before


@pytest.mark.parametrize("options", [[], ["--skip", 1], ["--keep-definitions"]])
def test_a_table_with_indexes_that_has_changed_is_refused_before_any_write(db, users, shell, file, options):
    users.put(User(1, "old"))
    shell("export", file)
    users.put_many([User(1, "new"), User(2, "old")])
    before = stored(db)

    code, output = shell("import", file, *options)

    assert code == 3 and "would bypass its indexes" in output and "nokv table import" in output and stored(db) == before


def test_a_table_without_indexes_takes_the_records_and_keeps_its_definition(db, shell, file):
    table = plain_table(db)
    table.put(User(1, "old"))
    shell("export", file)
    table.drop()
    table = plain_table(db)
    table.put(User(2, "new"))
    definition = db.get(b"_table/plain/")

    assert shell("import", file)[0] == 0
    assert table.scan().all() == [User(1, "old"), User(2, "new")] and db.get(b"_table/plain/") == definition


def test_another_definition_is_refused(db, shell, file):
    table = plain_table(db, indexes={"email": nokv.Index("email")})
    shell("export", file)
    table.drop()
    plain_table(db)
    before = stored(db)

    code, output = shell("import", file)

    assert code == 3 and "another definition" in output and stored(db) == before


def test_a_definition_never_expires(db, users, shell, file):
    shell("export", file)
    users.drop()

    code, output = shell("import", file, "--ttl", "1h")

    assert code == 3 and "would expire" in output and stored(db) == []


def test_an_index_that_is_added_during_the_import_stops_it(db, shell, file, monkeypatch):
    table = plain_table(db)
    table.put_many([User(id_, f"m{id_}") for id_ in range(1, 20)])
    shell("export", file)
    table.scan().delete()
    table.put(User(0, "m19"))
    indexed = nokv.Table(db, "plain", nokv.Json(User), key="id", indexes={"email": nokv.Index("email", unique=True)})
    monkeypatch.setattr(loop, "BATCH_ROWS", 10)
    monkeypatch.setattr("nokv.cli.common.progress.Progress.add", lambda *_: indexed.create())

    code, output = shell("import", file)

    assert code == 3 and "changed during the import" in output
    assert_correct(indexed)


def test_a_new_table_from_an_edited_file_fails_the_import(db, users, shell, file):
    users.put(User(1, "ada"))
    shell("export", file)
    users.drop()
    file.write_text(file.read_text().replace('\\"ada\\"', '\\"bob\\"'))

    code, output = shell("import", file)

    assert code == 3 and 'the indexes of table "users" do not match' in output
