"""An import restores what `nokv export` has written, and decodes only text with a prefix."""

import csv
import io
import json
import subprocess
import sys
from pathlib import Path

import pytest
from click import BadParameter
from click.testing import CliRunner
from hypothesis import given, seed
from hypothesis import strategies as st

import nokv
from nokv.cli.common.entry import run
from nokv.cli.data import data
from nokv.exchange.keys import export_keys
from nokv.exchange.writer import Writer, new_file
from nokv.proto.key_text import TextError, decode, encode
from nokv.testing import MemoryClient
from nokv.testing.cluster import LocalCluster
from tests.cli.transfer.files import imported


@given(st.binary(max_size=80))
def test_every_key_can_be_decoded_from_its_text(raw: bytes) -> None:
    assert decode(encode(raw)) == raw


@given(st.text(max_size=20))
def test_text_without_a_prefix_is_not_decoded(text: str) -> None:
    if not text.startswith(("hex:", "b64:")):
        assert decode(text) == text.encode()


@pytest.mark.parametrize("word", ["user", "beef", "dXNlcg==", "cafe", "00", "null", ""])
def test_words_that_are_valid_base64_or_hexadecimal_stay_plain_text(word: str) -> None:
    assert encode(word.encode()) == word
    assert decode(word) == word.encode()


@pytest.mark.parametrize("raw", [b"hex:00", b"b64:AA==", b"\x00", b"\x1b[2J", b"\xff" * 100])
def test_ambiguous_bytes_are_encoded_with_a_prefix(raw: bytes) -> None:
    assert encode(raw).startswith(("hex:", "b64:"))


@pytest.mark.parametrize("text", ["hex:0", "hex:zz", "b64:A", "b64:****"])
def test_invalid_digits_after_a_prefix_are_refused(text: str) -> None:
    with pytest.raises(TextError):
        decode(text)


FORMS = [("ndjson", ""), ("csv", ","), ("csv", "\t")]


def exported(pairs: dict[bytes, bytes], form: str, separator: str) -> str:
    with MemoryClient() as db:
        db.put_many(pairs)
        with db.snapshot() as snapshot:
            return "".join(
                text for text, _count in export_keys(snapshot, [(b"", None)], False, Writer(form, separator))
            )


PARTS = [*"=+-@'\",;| \t\r\n\0\x1a\x85\xa0\u2028\u3000\ufeff\uff1d1a{[", "'\xa0", "hex:", "b64:", "key", "value"]
AWKWARD = st.lists(st.sampled_from(PARTS), max_size=5).map(lambda parts: "".join(parts).encode()) | st.binary(
    max_size=4
)


@pytest.mark.slow
@seed(1)
@given(st.dictionaries(AWKWARD.filter(bool), AWKWARD, min_size=5, max_size=30))
def test_any_pairs_return_unchanged_and_no_cell_is_a_formula(pairs: dict[bytes, bytes]) -> None:
    for form, separator in FORMS:
        content = exported(pairs, form, separator)
        assert imported(content) == pairs
        if form == "ndjson":
            assert len(content.splitlines()) == len(pairs)
            continue
        for row in csv.reader(io.StringIO(content, newline=""), delimiter=separator):
            for cell in row:
                is_number = cell.rstrip("0123456789") == "-"
                assert is_number or not (cell.lstrip().startswith(tuple("=+-@")) or cell.startswith(("\t", "\r")))


@pytest.mark.parametrize(("form", "separator"), FORMS)
@pytest.mark.parametrize("text", ["two\nlines", "a\r\nb", "a\tb", "12\xa0€", "山田\u3000太郎", "👩\u200d💻", "-1.5"])
def test_text_is_exported_as_text(text: str, form: str, separator: str) -> None:
    content = exported({b"k": text.encode()}, form, separator)
    if form == "ndjson":
        assert json.loads(content)["value"] == text
    else:
        assert list(csv.reader(io.StringIO(content, newline=""), delimiter=separator))[1] == ["k", text]


def test_a_formula_stays_readable_after_its_mark() -> None:
    content = exported({b"@a": b"=1+1", b"b": b"x;=1"}, "csv", ",")
    assert content == "key,value\n'\xa0@a,'\xa0=1+1\nb,\"x;=1\"\n"


@pytest.mark.parametrize("text", ["=1+1", "'=1+1", "''=1", "' =1", "'\xa0a", "\t=1"])
def test_a_cell_without_the_mark_is_imported_as_it_is(text: str) -> None:
    assert imported(f"key,value\nk,{text}\n") == {b"k": text.encode()}


NOBODY = ["--url", "nokv://127.0.0.1:1", "--timeout", "0.2"]


def test_a_failed_export_keeps_the_previous_file(tmp_path: Path) -> None:
    path = tmp_path / "dump.ndjson"
    path.write_text("yesterday's")
    assert run(data, "nokv", ["export", str(path), *NOBODY]) == 4
    assert run(data, "nokv", ["export", str(path), "--prefix", "hex:6", *NOBODY]) == 2
    assert [(file.name, file.read_text()) for file in tmp_path.iterdir()] == [("dump.ndjson", "yesterday's")]


@pytest.mark.processes
@pytest.mark.soak
def test_an_export_removes_the_file_that_a_killed_export_has_left(tmp_path: Path) -> None:
    path = tmp_path / "all.ndjson"
    killed = f"""
import os, pathlib
from nokv.exchange.writer import new_file
with new_file(pathlib.Path({str(path)!r})) as file:
    file.write(b"x" * 100_000)
    os._exit(0)
"""
    subprocess.run([sys.executable, "-c", killed], check=True, timeout=60)

    with new_file(path) as file:
        file.write(b"new")

    assert {one.name: one.read_text() for one in tmp_path.iterdir()} == {"all.ndjson": "new"}


def test_two_exports_to_one_file_do_not_mix_their_lines(tmp_path: Path) -> None:
    path = tmp_path / "all.ndjson"

    with new_file(path) as slow:
        slow.write(b"slow")
        slow.flush()
        with new_file(path) as quick:
            quick.write(b"quick export")
        assert path.read_text() == "quick export"

    assert {one.name: one.read_text() for one in tmp_path.iterdir()} == {"all.ndjson": "slow"}


def test_an_export_accepts_a_name_of_250_bytes(tmp_path: Path) -> None:
    path = tmp_path / ("x" * 250)

    with new_file(path) as file:
        file.write(b"new")

    assert path.read_text() == "new"


def test_a_closed_output_pipe_is_no_error() -> None:
    """In a shell with pipefail, `nokv scan | head -1` must succeed."""
    with LocalCluster(nodes=1, workers=1) as cluster, nokv.Client(cluster.url) as db:
        db.put(b"k", b"v")
        command = [sys.executable, "-m", "nokv.cli.data", "scan", "--url", cluster.url]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            assert process.stdout is not None and process.stderr is not None
            process.stdout.close()
            assert (process.stderr.read(), process.wait(60)) == (b"", 0)


@pytest.mark.processes
@pytest.mark.soak
def test_a_hexadecimal_value_can_be_read_from_stdin() -> None:
    with LocalCluster(nodes=1, workers=1) as cluster, nokv.Client(cluster.url) as db:
        command = ["put", "--url", cluster.url, "--hex", "6162"]
        assert CliRunner().invoke(data, command, input="6364\n", standalone_mode=False).return_value == 0
        assert db.get(b"ab") == b"cd"
        assert isinstance(CliRunner().invoke(data, command, input="636", standalone_mode=False).exception, BadParameter)


@pytest.mark.processes
@pytest.mark.soak
def test_exported_pairs_can_be_imported_again(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    pairs = {b"user": b"plain", b"\x00\xff": b"\x01" * 50, b"hex:1": b"", b'q"uote,': b"x" * 200_000}
    with LocalCluster(nodes=1, workers=1) as cluster, nokv.Client(cluster.url) as db:
        db.put_many(pairs)
        for name in ("a.csv", "a.TSV", "a.ndjson", "a.csv.gz"):
            path = tmp_path / name
            assert run(data, "nokv", ["export", str(path), "--url", cluster.url]) == 0
            db.delete_range(b"", None)
            assert run(data, "nokv", ["import", str(path), "--url", cluster.url, "--json"]) == 0
            assert json.loads(capsys.readouterr().out)["pairs"] == 4
            assert dict(db.scan()) == pairs
        assert run(data, "nokv", ["export", "--prefix", "hex:00", "--format", "csv", "--url", cluster.url]) == 0
        rows = list(csv.DictReader(io.StringIO(capsys.readouterr().out)))
        assert [row["key"] for row in rows] == ["hex:00ff"]
        (tmp_path / "bad.csv").write_text("key,value\nfirst,1\nhex:zz,2\n")
        assert run(data, "nokv", ["import", str(tmp_path / "bad.csv"), "--url", cluster.url]) == 3
        assert "line 3" in capsys.readouterr().err
        assert run(data, "nokv", ["import", str(tmp_path / "gone"), "--url", cluster.url]) == 1
