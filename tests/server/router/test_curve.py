"""Key files are readable only by their owner, parsed strictly, never overwritten and never shown."""

import os
import time
from collections.abc import Callable
from datetime import UTC, date, datetime
from pathlib import Path

import pytest
import zmq
from hypothesis import given
from hypothesis import strategies as st
from zmq.utils import z85

from nokv.proto.public_keys import decode_key
from nokv.router.auth import NEVER, Allowed
from nokv.router.curve import (
    CLIENTS_ALLOW,
    NODE_KEY,
    PEERS_ALLOW,
    allow,
    allow_stamp,
    check_allow_files,
    lists_key,
    make_node_dir,
    node_keys,
    read_allow_file,
    read_allow_list,
)
from nokv.runtime.key_files import KeyFileError, make_key_file, new_pair, read_key_file


@given(st.binary(min_size=32, max_size=32))
def test_the_text_of_a_key_decodes_to_the_key(key: bytes) -> None:
    assert decode_key(z85.encode(key).decode()) == key


@pytest.mark.parametrize("text", ["", "0" * 39, "0" * 39 + " ", "#" * 40, "0" * 39 + "\xff"])
def test_text_that_is_not_a_key_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"characters|Z85"):
        decode_key(text)


def test_a_nodes_folder_is_private_and_complete(tmp_path: Path) -> None:
    folder = tmp_path / "curve"
    umask = os.umask(0)
    try:
        pair = make_node_dir(folder)
    finally:
        os.umask(umask)
    assert folder.stat().st_mode & 0o777 == 0o700
    assert {(path.name, path.stat().st_mode & 0o777) for path in folder.iterdir()} == {
        (NODE_KEY, 0o600),
        (CLIENTS_ALLOW, 0o600),
        (PEERS_ALLOW, 0o600),
    }
    assert node_keys(str(folder)) == pair and zmq.curve_public(pair.secret) == pair.public
    assert read_allow_file(folder / CLIENTS_ALLOW) == read_allow_file(folder / PEERS_ALLOW) == ()
    assert node_keys("") is None


def test_public_keys_need_no_quoting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keys look like neither an option nor a comment, and can be used in a URL unchanged."""
    publics = iter(start.ljust(40, b"x") for start in (b"-", b"#", b"$", b"1&", b"1%", b"7"))
    monkeypatch.setattr(zmq, "curve_keypair", lambda: (next(publics), b"s" * 40))
    assert new_pair().public == b"7" + b"x" * 39
    with pytest.raises(KeyFileError, match="comment"):
        allow(tmp_path / "list", "#" + "x" * 39)


def test_keys_are_never_overwritten(tmp_path: Path) -> None:
    pair = make_node_dir(tmp_path / "curve")
    allow(tmp_path / "curve" / CLIENTS_ALLOW, pair.public.decode())
    with pytest.raises(KeyFileError, match="already exists"):
        make_node_dir(tmp_path / "curve")
    assert node_keys(str(tmp_path / "curve")) == pair
    with pytest.raises(KeyFileError):
        make_key_file(tmp_path / "curve" / NODE_KEY)


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o644, 0o620, 0o610])
def test_a_secret_that_others_can_reach_is_refused(tmp_path: Path, mode: int) -> None:
    make_key_file(tmp_path / "k")
    (tmp_path / "k").chmod(mode)
    with pytest.raises(KeyFileError, match="chmod 0600"):
        read_key_file(tmp_path / "k")


@pytest.mark.parametrize(
    ("mode", "owner", "accepted"),
    [
        (0o440, "us", True),
        (0o440, "root", True),
        (0o640, "root", True),
        (0o444, "root", False),
        (0o660, "root", False),
        (0o440, "another user", False),
    ],
)
def test_the_group_may_read_a_secret_in_a_volume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: int, owner: str, accepted: bool
) -> None:
    """With an fsGroup, Kubernetes mounts secrets for root and this group."""
    path = tmp_path / "k"
    made = make_key_file(path)
    path.chmod(mode)
    found = {"us": os.geteuid(), "root": 0, "another user": 4711}[owner]
    status = os.stat_result([found if at == 4 else value for at, value in enumerate(path.stat())])
    monkeypatch.setattr(os, "fstat", lambda _handle: status)
    monkeypatch.setattr(os, "geteuid", lambda: found if owner == "us" else 6658)
    if accepted:
        assert read_key_file(path) == made
    else:
        with pytest.raises(KeyFileError):
            read_key_file(path)


def test_a_list_that_others_can_write_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "list"
    allow(path, new_pair().public.decode())
    path.chmod(0o644)
    assert len(read_allow_file(path)) == 1
    path.chmod(0o664)
    with pytest.raises(KeyFileError, match="chmod 0644"):
        read_allow_file(path)


Damage = Callable[[str, str, str], str]
"""A function that returns the damaged text of a file, given its lines (comment, public, secret)."""


@pytest.mark.parametrize(
    ("damage", "word"),
    [
        (lambda head, public, secret: f"{public}\nsekret {secret[7:]}", "expected"),
        (lambda head, public, secret: f"{public}\n{public}\n{secret}", "expected"),
        (lambda head, public, secret: public, "no secret key"),
        (lambda head, public, secret: secret, "no public key"),
        (lambda head, public, secret: head, "no secret key"),
        (lambda head, public, secret: f"{public}\n{secret[:-1]}", "characters"),
        (lambda head, public, secret: f"{public}\n{secret[:-1]}~", "not Z85"),
        (
            lambda head, public, secret: f"{public}\nsecret {new_pair().secret.decode()}",
            "does not match the secret key",
        ),
        (lambda head, public, secret: f"{public}\n{secret}\n\udcff", "not text"),
        (lambda head, public, secret: f"{public}\n{secret}\n# {'x' * 5000}", "longer than"),
    ],
)
def test_damaged_key_files_are_refused_without_showing_the_secret(tmp_path: Path, damage: Damage, word: str) -> None:
    path = tmp_path / "k"
    pair = make_key_file(path)
    path.write_bytes(damage(*path.read_text().splitlines()).encode(errors="surrogateescape"))
    with pytest.raises(KeyFileError, match=word) as refused:
        read_key_file(path)
    assert pair.secret.decode()[:10] not in str(refused.value)


def test_a_missing_key_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(KeyFileError, match="No such file"):
        node_keys(str(tmp_path))


def test_a_repr_contains_no_secret() -> None:
    pair = new_pair()
    assert pair.secret.decode() not in repr(pair) + str(pair) + f"{[pair]}"


def test_allow_files_may_have_comments_and_expiry_days(tmp_path: Path) -> None:
    path = tmp_path / "list"
    keys = [new_pair().public.decode() for _ in range(3)]
    allow(path, keys[0])
    allow(path, keys[1], note="the billing job")
    allow(path, keys[2], until=date(2030, 12, 31), note="a guest")
    with path.open("a") as file:
        file.write("\n#\n# a comment\n   \n")
    last_s = int(datetime(2031, 1, 1, tzinfo=UTC).timestamp()) - 1
    assert read_allow_file(path) == (
        Allowed(z85.decode(keys[0].encode()), NEVER, ""),
        Allowed(z85.decode(keys[1].encode()), NEVER, "the billing job"),
        Allowed(z85.decode(keys[2].encode()), last_s, "a guest"),
    )


def test_a_key_gets_its_own_line_in_any_file(tmp_path: Path) -> None:
    path = tmp_path / "list"
    keys = [new_pair().public.decode() for _ in range(3)]
    path.touch(0o600)
    path.write_text(keys[0])
    for key in keys[1:]:
        allow(path, key)
    assert path.read_text().splitlines() == keys


@given(st.binary(min_size=32, max_size=32))
def test_no_key_looks_like_a_comment(key: bytes) -> None:
    assert not z85.encode(key).startswith(b"#")


@pytest.mark.parametrize(
    "line", ["short", "x" * 41, "é" * 40, f"{'0' * 40} until=soon", f"{'0' * 40} until=9999-12-31"]
)
def test_invalid_lines_are_reported_with_their_number(tmp_path: Path, line: str) -> None:
    path = tmp_path / "list"
    path.write_text(f"# head\n{line}\n")
    path.chmod(0o600)
    with pytest.raises(KeyFileError, match="list:2: "):
        read_allow_file(path)


@pytest.mark.parametrize(
    "text",
    [
        "UNTIL=2020-12-31",
        "until = 2020-12-31",
        "until: 2020-12-31",
        "until 2020-12-31",
        "expires=2020-12-31",
        "Expires 2020",
        "valid_until=2020-12-31",
        "untill=2020-12-31",
        "2020-12-31",
        "=2020-12-31",
        "the billing job until=2020-12-31",
        "until=2030-12-31 expires=2020-12-31",
        "until=31.12.2020",
        "until=",
    ],
)
def test_a_misspelt_expiry_date_does_not_allow_a_key_for_ever(tmp_path: Path, text: str) -> None:
    path = tmp_path / "list"
    good, bad = (new_pair().public.decode() for _ in range(2))
    allow(path, good)
    with path.open("a") as file:
        file.write(f"{bad} {text}\n")
    with pytest.raises(KeyFileError, match=r"list:2: .*2030-12-31"):
        read_allow_file(path)
    assert [z85.encode(entry.key).decode() for entry in read_allow_list(path).entries] == [good]
    with pytest.raises(KeyFileError):
        allow(path, new_pair().public.decode(), note=text)


@pytest.mark.parametrize(
    "note", ["the billing job", "added 2024-01-05", "until the project ends", "util: cron", "ada@x.org", "Jürgen", "=)"]
)
def test_a_note_may_contain_any_text(tmp_path: Path, note: str) -> None:
    allow(tmp_path / "list", new_pair().public.decode(), note=note)
    assert [entry.note for entry in read_allow_file(tmp_path / "list")] == [note]


def test_an_unknown_setting_is_reported_but_its_key_stays_allowed(tmp_path: Path) -> None:
    """An unknown setting may be a note. `keygen allow` marks notes as such."""
    path = tmp_path / "list"
    path.write_text(f"{new_pair().public.decode()} owner=ada\n")
    path.chmod(0o600)
    assert len(read_allow_list(path).entries) == 1
    with pytest.raises(KeyFileError, match="list:1: 'owner=ada' has no effect"):
        read_allow_file(path)
    path.unlink()
    allow(path, new_pair().public.decode(), note="owner=ada")
    assert [entry.note for entry in read_allow_file(path)] == ["owner=ada"]


def test_the_last_line_of_a_key_counts(tmp_path: Path) -> None:
    path = tmp_path / "list"
    key = new_pair().public.decode()
    allow(path, key)
    allow(path, key, until=date(2020, 1, 1))
    assert [entry.until_s < time.time() for entry in read_allow_file(path)] == [True]


def test_lists_can_be_edited_with_any_editor(tmp_path: Path) -> None:
    path = tmp_path / "list"
    keys = [new_pair().public for _ in range(3)]
    path.write_bytes(b"\xef\xbb\xbf%b\r\n  # comment\r\n%b\tuntil=2030-12-31 J\xfcrgen\r\n\t%b" % tuple(keys))
    path.chmod(0o600)
    assert [(z85.encode(entry.key), entry.until_s < NEVER) for entry in read_allow_file(path)] == [
        (keys[0], False),
        (keys[1], True),
        (keys[2], False),
    ]


def test_a_list_that_others_can_write_can_only_withdraw_keys(tmp_path: Path) -> None:
    path = tmp_path / "list"
    kept, withdrawn, added = (new_pair().public.decode() for _ in range(3))
    for key in (kept, withdrawn):
        allow(path, key)
    before = read_allow_list(path).entries
    path.write_text(f"{kept}\n{added}\n")
    path.chmod(0o666)
    found = read_allow_list(path, before)
    assert [z85.encode(entry.key).decode() for entry in found.entries] == [kept]
    assert "chmod 0644" in found.faults[0]


def test_both_lists_of_a_node_can_be_checked(tmp_path: Path) -> None:
    check_allow_files("")
    make_node_dir(tmp_path / "keys")
    check_allow_files(str(tmp_path / "keys"))
    with (tmp_path / "keys" / PEERS_ALLOW).open("a") as file:
        file.write("short\n")
    with pytest.raises(KeyFileError, match=r"peers\.allow:2: "):
        check_allow_files(str(tmp_path / "keys"))


def test_unreadable_entries_are_not_added(tmp_path: Path) -> None:
    for bad in ({"public": "short"}, {"public": "0" * 40, "note": "two\nlines"}):
        with pytest.raises(KeyFileError):
            allow(tmp_path / "list", **bad)  # type: ignore[arg-type]
    assert not (tmp_path / "list").exists()


def test_another_node_is_listed_until_its_last_day(tmp_path: Path) -> None:
    """Only the list of peers counts, because a client is not a node."""
    make_node_dir(tmp_path)
    node, former, client = (new_pair().public.decode() for _ in range(3))
    allow(tmp_path / PEERS_ALLOW, node, note="node 2")
    allow(tmp_path / PEERS_ALLOW, former, until=date(2020, 1, 1))
    allow(tmp_path / CLIENTS_ALLOW, client)
    assert [lists_key(tmp_path / PEERS_ALLOW, key) for key in (node, former, client, "")] == [True, False, False, False]
    (tmp_path / PEERS_ALLOW).write_text("damaged")
    assert not lists_key(tmp_path / PEERS_ALLOW, node)


def test_changed_files_have_another_stamp(tmp_path: Path) -> None:
    assert allow_stamp(str(tmp_path)) == ((0, 0, 0), (0, 0, 0))
    make_node_dir(tmp_path / "curve")
    stamps = {allow_stamp(str(tmp_path / "curve"))}
    allow(tmp_path / "curve" / PEERS_ALLOW, new_pair().public.decode())
    stamps.add(allow_stamp(str(tmp_path / "curve")))
    time.sleep(0.02)  # older kernels record the time of a change only to the precision of their tick
    (tmp_path / "curve" / PEERS_ALLOW).chmod(0o600)  # as the log message about a writable list recommends
    stamps.add(allow_stamp(str(tmp_path / "curve")))
    (tmp_path / "curve" / CLIENTS_ALLOW).unlink()
    stamps.add(allow_stamp(str(tmp_path / "curve")))
    assert len(stamps) == 4
