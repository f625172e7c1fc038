"""The commands refuse ambiguous input, warn about implausible input, and check before they delete."""

import asyncio
import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

import nokv
from nokv.backup.continuous.archive import Archive
from nokv.backup.index import PARTIAL_FORMAT
from nokv.cli import node as node_cli
from nokv.cli.common import entry, questions
from nokv.cli.data import data
from nokv.client.limits import Limits
from nokv.gateway.data.layout import stored_keys
from nokv.proto.gateway_keys import MARK
from nokv.recipes import Queue
from nokv.testing import AsyncMemoryClient, ManualClock, MemoryClient
from nokv.testing.ports import PortLease
from ops.cluster_tests.s3_server import s3_environment
from tests.cli.backup.following import following, restored

Run = Callable[..., tuple[int, str]]
KEYS = {b"item:1": b"old", b"order:1": b"old", b"user:1": b"old", b"user:2": b"old"}
NOBODY = 65534


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock(time.time() - 3 * 86_400)


@pytest.fixture
def db(monkeypatch: pytest.MonkeyPatch, clock: ManualClock) -> Iterator[MemoryClient]:
    """The store that the commands use."""
    with MemoryClient(splits=[b"p", b"user:2"], clock=clock) as db:
        monkeypatch.setattr(nokv, "AsyncClient", lambda _url, **_options: AsyncMemoryClient(db.store))
        monkeypatch.setattr(nokv, "Client", lambda _url, **_options: MemoryClient(db.store))
        db.put_many(KEYS)
        yield db


@pytest.fixture
def run(db: MemoryClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Run a command in an empty directory. Returns the exit code and all output."""
    monkeypatch.chdir(tmp_path)

    def run(line: str, *more: str) -> tuple[int, str]:
        group = data if line.startswith(("export", "import", "watch")) else node_cli.node
        return entry.run(group, "nokv", [*line.split(), *more]), "".join(capsys.readouterr())

    return run


def answer(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    """Be a person at a terminal."""

    def ask(prompt: str) -> str:
        sys.stdout.write(prompt)
        return text

    monkeypatch.setattr(questions, "on_terminal", lambda: True)
    monkeypatch.setattr("click.termui.visible_prompt_func", ask)


def files() -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file() and path.suffix != ".lock"}


def add_table(db: MemoryClient, name: str) -> nokv.Table[dict[str, int]]:
    table = nokv.Table(db, name, nokv.Json(dict[str, int]), key="id")
    table.create()
    table.put({"id": 1})
    return table


# ---- paths ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "line", ["backup {}", "backup b --since {}", "backup b --data-dir {}", "restore {}", "export {}", "import {}"]
)
@pytest.mark.parametrize(
    ("path", "cause"),
    [
        ("s3://key:secret@b/x", "is a URL"),
        ("me@host:/x", "another machine"),
        ("~/x", "not expanded"),
        ("", "empty"),
        ("s3//b/x", "mistyped URL"),
    ],
)
def test_a_path_that_is_not_local_is_refused(run: Run, line: str, path: str, cause: str) -> None:
    code, output = run(line.removesuffix("{}"), path)
    assert (code, cause in output, "secret" in output, os.listdir()) == (2, True, False, [])


def test_a_backup_with_damaged_users_is_not_sound(run: Run) -> None:
    run("backup b")
    Path("b/cluster.json").write_text("{")
    code, output = run("backup b --verify")
    assert (code, "the keys are intact" in output, run("restore b --replace")[0]) == (3, True, 0)


def test_an_odd_local_path_can_be_used(run: Run) -> None:
    assert run("backup ./host:/monday")[0] == 0
    code, output = run("backup host:/tuesday")
    assert (code, "warning: 'host:/tuesday' means the local path" in output) == (0, True)


def test_the_root_of_a_new_volume_is_an_empty_directory(run: Run, db: MemoryClient) -> None:
    async def follow() -> None:
        async with AsyncMemoryClient(db.store) as client, following(client, Path("live")):
            pass

    for name in ("full", "live"):
        Path(name, "lost+found").mkdir(parents=True)
    assert run("backup full")[0] == 0
    asyncio.run(follow())
    assert asyncio.run(restored(Path("full"))).keys() == asyncio.run(restored(Path("live"))).keys() == KEYS.keys()


# ---- prefixes and tables --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("selecting", ["backup", "restore"])
def test_every_prefix_counts_and_the_keys_between_them_stay(run: Run, db: MemoryClient, selecting: str) -> None:
    options = {"backup": "", "restore": "", selecting: "--prefix user: --prefix item: --prefix user:1"}
    assert run(f"backup b {options['backup']}")[0] == 0
    db.put_many(dict.fromkeys([*KEYS, b"item:2", b"order:2", b"user:3"], b"new"))
    assert run(f"restore b --replace {options['restore']}")[0] == 0
    assert dict(db.scan()) == KEYS | {b"order:1": b"new", b"order:2": b"new"}


def test_an_increment_needs_the_same_prefixes_and_has_the_format_that_may_lack_ranges(
    run: Run, db: MemoryClient
) -> None:
    assert run("backup full --prefix item: --prefix order: --prefix user:")[0] == 0
    db.delete(b"order:1")
    assert run("backup more --since full --prefix item: --prefix user:")[0] == 3
    assert run("backup more --since full --prefix user: --prefix order: --prefix item:")[0] == 0
    assert json.loads(Path("more/backup.json").read_text())["format"] == PARTIAL_FORMAT
    assert asyncio.run(restored(Path("more"))) == dict(db.scan())


def test_a_new_prefix_that_makes_a_key_too_long_is_refused(run: Run, db: MemoryClient) -> None:
    db.put(b"user:" + b"x" * 395, b"")
    run("backup b")
    code, output = run("restore b --prefix user: --to-prefix former-user:")
    assert (code, "shorter prefix" in output) == (3, True), output


def test_a_long_redis_name_is_restored_only_under_a_prefix_of_the_same_length(run: Run, db: MemoryClient) -> None:
    db.put(stored_keys(b"user:" + b"x" * 999)[1], b"metadata")
    run("backup b")
    code, output = run("restore b --prefix user: --to-prefix u:")
    assert (code, "same length" in output) == (3, True), output
    assert run("restore b --prefix user: --to-prefix copy:")[0] == 0
    assert db.get(stored_keys(b"copy:" + b"x" * 999)[1]) == b"metadata"


def test_a_key_that_is_given_instead_of_its_file_is_not_printed(run: Run) -> None:
    code, output = run("backup b --encryption-key-file 5ec2e7")
    assert (code, "5ec2e7" in output) == (2, False)


@pytest.mark.parametrize("later", [b"h" + MARK + b"new element", b"h"])
def test_a_restore_does_not_mix_two_states_of_a_redis_collection(run: Run, db: MemoryClient, later: bytes) -> None:
    db.put_many({b"h" + MARK: b"metadata", b"h" + MARK + b"element": b""})
    run("backup b")
    assert run("restore b --overwrite")[0] == 0
    db.put(later, b"")
    code, output = run("restore b --overwrite")
    assert (code, "give --replace" in output) == (3, True), output


def test_an_export_has_every_prefix(run: Run) -> None:
    assert run("export x.csv --prefix user: --prefix item: --prefix user:1") == (0, "3 pairs\n")


@pytest.mark.parametrize("line", ["backup new", "restore b --replace", "export x"])
def test_a_misspelt_selection_is_refused_with_the_likely_spelling(run: Run, db: MemoryClient, line: str) -> None:
    add_table(db, "users")
    run("backup b")
    before = files()
    for option, value, likely in (
        ("--prefix", "users", "--table users"),
        ("--table", "Users", "--table users"),
        ("--table", "user", "the name of a table in"),
        ("--prefix", "*", "no --prefix"),
        *(("--prefix", value, "--prefix user:") for value in ("user:*", "^user:.*", "'user:'", "USER:")),
        ("--prefix", "user:,item:", "--prefix user: --prefix item:"),
    ):
        code, output = run(line, "--prefix", "order:", option, value)
        assert (code, f": give {likely}" in output) == (3, True), output
    assert files() == before


def test_a_table_is_restored_without_tables_that_have_a_longer_name(run: Run, db: MemoryClient) -> None:
    tables = add_table(db, "users"), add_table(db, "users_archive")
    run("backup b")
    for table in tables:
        table.put({"id": 2})
    code, output = run("restore b --table users --replace")
    assert (code, "warning" in output, [table.get(2) for table in tables]) == (0, False, [None, {"id": 2}])


def test_implausible_options_of_export_and_import_get_a_warning(run: Run) -> None:
    assert "warning: the name ends in .xlsx" in run("export x.xlsx")[1]
    assert "warning: --skip 5 is more than the number of rows, 4" in run("import x.xlsx --skip 5")[1]
    assert "warning: keys and values are both read" in run("import x.xlsx --value-column Key")[1]


def test_an_option_without_an_effect_gets_a_warning(run: Run) -> None:
    run("backup b")
    code, output = run("backup b --verify --since b")
    assert (code, "warning: --since has no effect with --verify" in output) == (0, True)


def test_a_watch_refuses_an_ambiguous_time(run: Run) -> None:
    code, output = run("watch --since 2027-01-15T08.30")
    assert (code, "write 2027-01-15T08:30:00" in output) == (2, True)


# ---- restore --replace ----------------------------------------------------------------------------------------------


def test_a_replacement_shows_its_deletes_and_waits_for_consent(
    run: Run, db: MemoryClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    run("backup b")
    db.put_many({b"new:%02d" % number: b"" for number in range(12)})
    before = dict(db.scan())
    planned = json.loads(run("restore b --replace --dry-run --json")[1])
    assert (planned["keys"], planned["overwritten"], planned["deleted"]) == (4, 4, 12)
    answer(monkeypatch, "n")
    for options, expected_code in (("--dry-run", 0), ("", 1)):
        code, output = run(f"restore b --replace {options}")
        assert (code, dict(db.scan())) == (expected_code, before)
        assert "would delete 12 keys that the backup lacks:\n  new:00\n" in output and "and 2 more" in output
    assert (run("restore b --replace --yes")[0], dict(db.scan())) == (0, KEYS)


def test_a_value_above_the_limit_is_found_before_any_change(
    run: Run, db: MemoryClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    db.put_many({b"x": bytes(300), b"y": bytes(400)})
    run("backup b")
    db.put_many({b"item:1": b"new", b"item:2": b"new"})
    before = dict(db.scan())
    monkeypatch.setattr(AsyncMemoryClient, "limits", Limits(value_bytes_max=200))
    code, output = run("restore b --replace")
    assert (code, "limits.value_bytes_max 400" in output, dict(db.scan())) == (3, True, before)


def test_a_restore_whose_writes_fail_deletes_nothing_and_says_how_to_continue(
    run: Run, db: MemoryClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    run("backup b")
    db.put_many({b"new": b"x"} | {key: b"changed" for key, _value in db.scan()})
    monkeypatch.setattr(AsyncMemoryClient, "put_many", AsyncMock(side_effect=nokv.NokvError("the disk is full")))
    code, output = run("restore b --replace")
    assert (code, "repeat the restore" in output, db.get(b"new")) == (3, True, b"x")


# ---- backup --prune -------------------------------------------------------------------------------------------------


@pytest.fixture
def live(run: Run, db: MemoryClient, clock: ManualClock) -> Archive:
    """A continuous backup of the last three days."""

    async def follow() -> None:
        async with AsyncMemoryClient(db.store) as client, following(client, Path("live")):
            await client.put(b"later", b"x")
            clock.advance(3 * 86_400)

    asyncio.run(follow())
    return Archive(Path("live"))


def test_pruning_shows_what_it_removes_and_waits_for_consent(
    run: Run, live: Archive, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = files()
    planned = json.loads(run("backup live --prune 1d --dry-run --json")[1])
    answer(monkeypatch, "n")
    for options, expected_code in (("--dry-run", 0), ("", 1)):
        code, output = run(f"backup live --prune 1d {options}")
        assert (code, "would remove the moments from" in output, files()) == (expected_code, True, before)
    assert run("backup live --prune 1d --yes")[0] == 0
    assert before.keys() - files().keys() == set(map(Path, planned["files"]))


def test_a_clock_that_is_ahead_prunes_no_more_than_a_right_one(
    run: Run, live: Archive, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nokv.system.clocks.wall_ms", lambda: 1 << 42)
    assert json.loads(run("backup live --prune 7d --dry-run --json")[1])["files"] == []


def test_minutes_that_may_mean_months_remove_days_only_with_consent(run: Run, live: Archive) -> None:
    before = files()
    code, output = run("backup live --prune 1m")
    assert (code, "write 1min for minutes, or 31d for months" in output, files()) == (2, True, before)
    assert run("backup live --prune 30min")[0] == 0
    code, output = run("backup live --prune 1m")
    assert (code, "warning: --prune 1m keeps 1 minute" in output) == (0, True)


@contextmanager
def as_user(uid: int) -> Iterator[None]:
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(0)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")
def test_the_owner_can_use_a_backup_that_root_has_pruned(run: Run, live: Archive) -> None:
    Path().chmod(0o755)
    for path in (Path("live"), *Path("live").rglob("*")):
        os.chown(path, NOBODY, NOBODY)
        path.chmod(0o750 if path.is_dir() else 0o640)
    assert run("backup live --prune 2d")[0] == 0
    owners = {(found.st_uid, found.st_gid, found.st_mode & 0o777) for found in map(Path.stat, Path("live").rglob("*"))}
    assert owners == {(NOBODY, NOBODY, 0o750), (NOBODY, NOBODY, 0o640)}

    for path in (Path("live") / "prune.lock", *Path("live").glob("span-*/base-*")):  # as version 0.3 has left them
        os.chown(path, 0, 0)
        path.chmod(0o755)
    before = files()
    with as_user(NOBODY):
        code, output = run("backup live --prune 1d")
    assert (code, "prune once as root" in output, files()) == (3, True, before)
    assert run("backup live --prune 7d")[0] == 0
    with as_user(NOBODY):
        assert run("backup live --prune 1d")[0] == 0


# ---- storage and encryption -----------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variables", "expected_code", "cause"),
    [
        ({"AWS_MAX_ATTEMPTS": "1"}, 4, "does not answer"),
        ({"AWS_MAX_ATTEMPTS": "many"}, 5, "not configured correctly"),
        ({"AWS_ACCESS_KEY_ID": ""}, 5, "no credentials"),
        ({"AWS_ENDPOINT_URL": "127.0.0.1:1"}, 5, "AWS_ENDPOINT_URL has the form"),
    ],
)
def test_a_server_that_cannot_be_used_is_explained(
    run: Run, variables: dict[str, str], expected_code: int, cause: str
) -> None:
    with closing(PortLease(1)) as lease, s3_environment(lease.ports[0]):
        os.environ.update(variables)
        code, output = run("backup s3://bucket/daily")
    assert (code, cause in output, os.listdir()) == (expected_code, True, [])


def test_a_missing_extra_and_another_scheme_are_explained(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("nokv.backup.locations.s3")
    monkeypatch.delitem(sys.modules, "nokv.backup.locations.s3")
    monkeypatch.setitem(sys.modules, "boto3", None)
    with closing(PortLease(1)) as lease, s3_environment(lease.ports[0]):
        assert "pip install 'nokv[s3]'" in run("restore s3://bucket/daily")[1]
        assert "or s3://BUCKET/PATH" in run("backup gs://bucket/daily")[1]


def test_an_encrypted_backup_needs_its_key(run: Run, db: MemoryClient) -> None:
    for name, text in (("key", "1" * 64), ("edited", "1" * 64 + "\r\n"), ("other", "2" * 64), ("short", "secret")):
        Path(name).write_text(text)
    assert (run("backup plain")[0], run("backup b --encryption-key-file key")[0]) == (0, 0)
    assert {file.read_bytes()[:8] for file in Path("b").iterdir()} == {b"NOKVENC1"}
    db.delete_range(b"")
    assert "give its key" in run("restore b")[1]
    assert "another key" in run("restore b --encryption-key-file other")[1]
    assert "only 6 bytes" in run("restore b --encryption-key-file short")[1]
    assert "is not encrypted" in run("restore plain --encryption-key-file key")[1]
    assert (run("restore b --encryption-key-file edited")[0], dict(db.scan())) == (0, KEYS)


def test_the_status_fails_without_a_follower_although_the_backup_is_sound(run: Run, live: Archive) -> None:
    assert (run("backup live --status")[0], run("backup live --verify")[0]) == (3, 0)
    assert run("backup live --status --exit-zero")[0] == 0


# ---- another prefix -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("old", [b"user:", b""])
@pytest.mark.parametrize("new", [b"a/", b"user:old:", b"\xff"])
def test_keys_are_restored_under_another_prefix_and_all_others_stay(
    run: Run, db: MemoryClient, old: bytes, new: bytes
) -> None:
    run("backup b")
    db.put_many({b"user:1": b"new", new + b"stale": b"x"})
    db.store.split(new + b"2")
    line = f"restore b --to-prefix hex:{new.hex()} {'--prefix user:' if old else ''}"
    assert (run(line)[0], run(line, "--replace")[0]) == (3, 0)
    moved = {new + key.removeprefix(old): value for key, value in KEYS.items() if key.startswith(old)}
    assert dict(db.scan()) == KEYS | {b"user:1": b"new"} | moved


def test_a_table_and_a_queue_work_under_their_new_names(run: Run, db: MemoryClient) -> None:
    def table(name: str) -> nokv.Table[dict[str, int]]:
        return nokv.Table(db, name, nokv.Json(dict[str, int]), key="id", indexes={"age": nokv.Index("age")})

    table("users").create()
    table("users").put({"id": 1, "age": 36})
    Queue(db, b"jobs/", value=nokv.Raw()).put(b"job")
    run("backup b")
    db.delete_range(b"")
    assert run("restore b --table users --to-table old")[0] == run("restore b --prefix jobs/ --to-prefix q/")[0] == 0
    assert list(table("old").find("age", 36)) == [{"id": 1, "age": 36}]
    with Queue(db, b"q/", value=nokv.Raw()).get(timeout=10) as job:
        assert job.value == b"job"


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("--prefix user: --to-prefix user --replace", "includes the old prefix"),
        ("--prefix user: --to-prefix _table/new/", "no usable table"),
        ("--prefix _table/users/ --to-prefix _table/new", "no usable table"),
        ("--prefix _table/users/ --to-prefix old/", "no usable table"),
        ("--prefix user: --prefix item: --to-prefix old/", "a single --prefix"),
        ("--to-table old", "exactly one --table"),
        ("--with-users --overwrite", "has no users"),
        ("--prefix _table/users --replace", "give --table users"),
        ("--prefix _table/users --to-prefix _table/old --replace", "--to-table old"),
    ],
)
def test_a_restore_that_cannot_do_what_is_meant_changes_nothing(
    run: Run, db: MemoryClient, options: str, cause: str
) -> None:
    add_table(db, "users")
    run("backup b --without-users")
    before = dict(db.scan())
    assert (cause in run(f"restore b {options}")[1], dict(db.scan())) == (True, before)


@pytest.mark.parametrize("line", ["backup new", "restore b --replace", "export x"])
def test_a_prefix_without_keys_gets_a_warning(run: Run, line: str) -> None:
    run("backup b")
    code, output = run(line, "--prefix", "nobody:")
    assert (code, "no key with the prefix nobody:" in output) == (0, True), output


@pytest.mark.parametrize("indexes", [{}, {"email": nokv.Index("email")}])
@pytest.mark.parametrize("lines", [("", "--prefix _table/users/r/"), ("--prefix _table/users/r/", "")])
def test_a_restore_does_not_separate_records_from_their_index(run: Run, db: MemoryClient, indexes, lines) -> None:
    users = nokv.Table(db, "users", nokv.Json(dict), key="id", indexes=indexes)
    users.create()
    users.put({"id": 1, "email": "old"})
    assert run(f"backup b {lines[0]}")[0] == 0
    users.put({"id": 1, "email": "new"})

    code, output = run(f"restore b --replace {lines[1]}")

    assert (code, users.get(1)["email"]) == ((3, "new") if indexes else (0, "old")), output


def test_a_role_cannot_get_the_neighbours_of_a_table_by_mistake(db: MemoryClient) -> None:
    for change in (db.access.add_role, db.access.grant):
        with pytest.raises(nokv.UsageError, match="give _table/users/"):
            change("shop", read=[b"_table/shop.", b"_table/users"])
