"""`nokv import` reads the files of common programs, and loses no valid row."""

import gzip
import os
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Struct

import nokv
from nokv.cli.common import progress
from nokv.cli.common.entry import run
from nokv.cli.data import data
from nokv.exchange import loop
from nokv.testing import MemoryClient
from tests.cli.transfer.files import imported

ROWS = {"Köln": "1,5", "a;b|c,d": "x\ty", 'q"uote': "two\nlines", "Bonn": "", "naïve ": " ß"}


class SavedAs(Struct, frozen=True):
    """How a program saves a table with the columns key and value."""

    encoding: str = "utf-8"
    separator: str = ","
    line_end: str = "\n"
    above: tuple[str, ...] = ()
    """Lines above the header."""
    columns: tuple[str, ...] = ("key", "value")
    """Other names than key and value are further columns."""
    quoted: bool = False
    blank_rows: bool = False
    end: str = "\n"
    """The end of the last line, and what follows it."""
    packed: bool = False

    def content(self, rows: dict[str, str]) -> bytes:
        """The content of a file with these pairs."""
        lines = [*self.above, self._line(self.columns)]
        for key, value in rows.items():
            fields = {"key": key, "value": value}
            lines.append(self._line([fields.get(name.strip().lower(), "more") for name in self.columns]))
            lines += ["", self.separator * (len(self.columns) - 1)] if self.blank_rows else []
        text = self.line_end.join(lines) + self.end
        encoded = text.encode(self.encoding)
        return gzip.compress(encoded) if self.packed else encoded

    def _line(self, fields: Any) -> str:
        return self.separator.join(self._field(field) for field in fields)

    def _field(self, text: str) -> str:
        special = self.quoted or any(char in text for char in f'{self.separator}"\r\n')
        return f'"{text.replace(chr(34), chr(34) * 2)}"' if special else text


PROGRAMS = {
    "Excel, CSV UTF-8": SavedAs(encoding="utf-8-sig", separator=";", line_end="\r\n", end="\r\n"),
    "Excel, CSV": SavedAs(encoding="cp1252", separator=";", line_end="\r\n", end="\r\n"),
    "Excel, Unicode text": SavedAs(encoding="utf-16", separator="\t", line_end="\r\n", end="\r\n"),
    "Excel, CSV for old Macs": SavedAs(encoding="mac-roman", separator=";", line_end="\r", end="\r"),
    "Excel, with its first line": SavedAs(separator=";", above=("sep=;",), line_end="\r\n", end="\r\n"),
    "Numbers, with the name of the table": SavedAs(above=("Table 1",), line_end="\r\n", end=""),
    "LibreOffice, all texts quoted": SavedAs(quoted=True),
    "DOS": SavedAs(encoding="latin-1", line_end="\r\n", end="\r\n\x1a"),
    "a program that crashed": SavedAs(end="\n\0\0\0\0"),
    "PowerShell": SavedAs(encoding="utf-16", quoted=True, line_end="\r\n", end="\r\n"),
    "UTF-16 without a mark": SavedAs(encoding="utf-16-be", separator="\t"),
    "a report": SavedAs(above=("Sales;;", "", "24.12.2026;;"), separator=";", columns=("No", "VALUE", " Key ")),
    "a database": SavedAs(separator="|", columns=("Key", "created", "Value"), packed=True),
}


def read(content: bytes, encoding: str = "utf-8") -> dict[str, str]:
    """The pairs that an import writes. The encoding is named only if the file does not show it."""
    named = None if encoding in ("utf-8", "utf-8-sig", "utf-16") else encoding
    return {key.decode(): value.decode() for key, value in imported(content, named).items()}


@pytest.mark.parametrize("program", PROGRAMS)
def test_tables_saved_by_common_programs_can_be_read(program: str) -> None:
    assert read(PROGRAMS[program].content(ROWS), PROGRAMS[program].encoding) == ROWS


def test_concatenated_files_are_read_like_one_file() -> None:
    for quoted in (False, True):
        saved = SavedAs(encoding="utf-8-sig", quoted=quoted)
        assert read(b"".join(saved.content({key: value}) for key, value in ROWS.items())) == ROWS


def test_a_row_that_equals_the_header_is_data() -> None:
    assert read(SavedAs().content({"key": "value"})) == {"key": "value"}


@given(
    st.builds(
        SavedAs,
        encoding=st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"]),
        separator=st.sampled_from(",;\t|"),
        line_end=st.sampled_from(["\n", "\r\n"]),
        above=st.sampled_from([(), ("",), ("Title",), ("Title", "", "by me")]),
        columns=st.sampled_from([("key", "value"), ("VALUE", "x", "Key"), (" key ", "value", "note")]),
        quoted=st.booleans(),
        blank_rows=st.booleans(),
        end=st.sampled_from(["", "\n", "\r\n\r\n", "\x1a", "\n\0\0"]),
        packed=st.booleans(),
    )
)
def test_every_combination_of_formats_gives_the_same_pairs(saved: SavedAs) -> None:
    assert read(saved.content(ROWS), saved.encoding) == ROWS


@pytest.fixture
def db(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryClient]:
    """The store that the commands use."""
    with MemoryClient() as db:
        monkeypatch.setattr(nokv, "Client", lambda _url, **_options: MemoryClient(db.store))
        yield db


Import = Callable[..., tuple[int, str]]


@pytest.fixture
def importing(db: MemoryClient, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Import:
    """Import a file with this content. Returns the exit code and the messages."""

    def importing(content: str | bytes, *options: str, name: str = "x.csv") -> tuple[int, str]:
        path = tmp_path / name
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        return run(data, "nokv", ["import", str(path), *options]), capsys.readouterr().err

    return importing


@pytest.mark.parametrize(
    ("name", "content", "line", "reason"),
    [
        ("x.ndjson", '{"key": "a", "value": "b"}\n\n{"key": "a"}\n', 3, "no field is called value: .* are 'key';"),
        ("x.ndjson", '{"key": "a", "value": null}\n', 1, "value is null"),
        ("x.ndjson", '{\n  "key": "a",\n', 1, "one object on each line"),
        ("x.json", '[\n{"key": "a",\n"value": 1},\n\n{"key": "a"}]\n', 5, "no field is called value"),
        ("x.json", '\n[{"key": "a", "value": 1},\n', 2, "the end of the file"),
        ("x.ndjson", "[1]\n", 1, "expected an object"),
        ("x", '[{"key": "a"}]\n', 1, "no field is called value"),
        ("x.ndjson", '{"key": "hex:z", "value": ""}\n', 1, "hex:z"),
        ("x.csv", "a,b\n", 1, "the columns are a, b, separated by comma"),
        ("x.csv", "\n\nname;people\nKöln;1,5\n", 3, "separated by semicolon: .*--key-column"),
        ("x.csv", "key,value,Key\n", 1, "the column 'key' occurs twice"),
        ("x.csv", "key,value\na,b\na\n", 3, "has 1 of 2 fields"),
        ("x.csv", "key,value\na,1,5\n", 2, "quote texts that contain a comma"),
        ("x.csv", 'key,value\n"a,b\nc,d\n', 2, "quote is opened here"),
        ("x.csv", 'key,value\n"a\nb",1\n"c"d,2\n', 4, "quote is opened here and its closing quote is followed by text"),
        ("x.csv", "key,value\na,1\n,2\n", 3, "key is empty"),
        ("x.csv", "key,value\na\0b,2\n", 2, "zero byte"),
        ("x.csv", "key,value\nä,1\n".encode() + b"\xe4,2\n", 3, "not utf-8"),
        ("x.csv", b"key,value\n\x81,2\n", 2, "--encoding"),
        ("x.csv", "key;value\nимя;1\n".encode("cp1251"), 2, "--encoding cp1252 for Excel"),
        ("x.csv", "Title\nkey,Stra\xdfe,value\n".encode("cp1252"), 2, "--encoding cp1252"),
        ("x.csv", "key,value\n".encode("utf-16-le"), 1, "--encoding utf-16-le"),
        ("x.ndjson", '{"key": "a", "value": "b", "key": "c"}', 1, "occurs twice"),
        ("x.json", '[{"key": "a", "value": "b"}\n{"key": "c", "value": "d"}]', 2, "expected a comma"),
        ("x.json", '[{"key": "a", "value": "b"}]\n[{"key": "c", "value": "d"}]', 2, "nothing after the array"),
        ("x.csv", "key,value,nokv.expires_at\na,b,2030-01-31\n", 2, "no time with a zone"),
        ("x.csv", b"PK\x03\x04...", 1, "save the sheet as CSV"),
        ("x.csv.gz", gzip.compress(b"key,value\na,1\n", mtime=0)[:-9], 3, "damaged or incomplete"),
    ],
)
def test_errors_name_the_line_and_the_reason(
    importing: Import, name: str, content: str | bytes, line: int, reason: str
) -> None:
    code, messages = importing(content, name=name)
    assert code == 3
    told = next(text for text in messages.splitlines() if text.startswith("error: "))
    assert told.startswith(f"error: line {line}: ")
    assert re.search(reason, told)


def test_all_rows_before_an_invalid_one_are_written(db: MemoryClient, importing: Import) -> None:
    rows = "".join(f"k{number:04},v\n" for number in range(700))
    code, messages = importing(f"key,value\n{rows}broken\nlast,v\n")
    assert code == 3
    assert "line 702" in messages and "700 rows were written" in messages and "--skip 700" in messages
    assert sum(1 for _ in db.scan()) == 700
    assert importing(f"key,value\n{rows}broken\nlast,v\n", "--skip", "701") == (0, "1 pairs\n")
    assert db.get(b"last") == b"v"


def test_a_refused_row_loses_none_of_the_rows_before_it(db: MemoryClient, importing: Import) -> None:
    code, messages = importing(f"key,value\na,1\nb,2\n{'x' * 5000},3\nc,4\n")
    assert code == 3
    assert "error: line 4: the limit key_bytes_max" in messages and "--skip 2" in messages
    assert [pair.key for pair in db.scan()] == [b"a", b"b"]


def test_other_columns_and_encodings_can_be_named(db: MemoryClient, importing: Import) -> None:
    content = "Name;People\nKöln;1,5\n".encode("cp850")
    assert importing(content, "--key-column", "name", "--value-column", "people", "--encoding", "cp850")[0] == 0
    assert dict(db.scan()) == {"Köln".encode(): b"1,5"}
    assert importing(content, "--encoding", "no-such")[0] == 2
    assert importing(content, "--encoding", "hex")[0] == 2


def test_a_file_name_in_any_encoding_is_reported(importing: Import) -> None:
    assert importing("key,value\na,1\n", "--json", name=os.fsdecode(b"caf\xe9.csv")) == (0, "")


@pytest.mark.parametrize("name", ["x.CSV", "x.tsv", "x.txt", "x.jsonl", "x"])
def test_the_format_is_recognised_by_the_content(db: MemoryClient, importing: Import, name: str) -> None:
    assert importing("key,value\na,1\n" if name != "x.jsonl" else '{"key": "a", "value": "1"}', name=name)[0] == 0
    assert importing('\n{"key": "b", "value": "2"}\n', name=name)[0] == 0
    assert dict(db.scan()) == {b"a": b"1", b"b": b"2"}


@pytest.mark.slow
def test_a_pipe_can_be_imported_by_its_path(db: MemoryClient) -> None:
    reader, writer = os.pipe()

    def write() -> None:
        with open(writer, "wb") as pipe:
            pipe.write(b"key,value\n" + b"a,1\n" * 50_000 + b"b,2\n")

    thread = Thread(target=write)
    thread.start()
    assert run(data, "nokv", ["import", f"/dev/fd/{reader}"]) == 0
    thread.join()
    os.close(reader)
    assert dict(db.scan()) == {b"a": b"1", b"b": b"2"}


def test_a_file_on_stdin_is_read_from_its_position(
    db: MemoryClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "rows"
    path.write_text("key,value\nskipped,0\nkey,value\na,1\nb,2\n")
    monkeypatch.setattr(progress, "LINE_EVERY_S", 0)
    with path.open() as file:
        file.seek(len("key,value\nskipped,0\n"))
        monkeypatch.setattr(sys, "stdin", file)
        assert run(data, "nokv", ["import"]) == 0
    assert "import: 2 rows (100% of the file)" in capsys.readouterr().err
    assert dict(db.scan()) == {b"a": b"1", b"b": b"2"}


@pytest.mark.parametrize("value", ['{"a": [1, "hex:ü"]}', "[]", "1.10", "12345678901234567890123", "true"])
def test_a_json_value_that_is_no_string_is_stored_as_its_json_text(value: str) -> None:
    assert read(f'{{"key": 7, "more": {{"key": null}}, "Value": {value} }}'.encode()) == {"7": value}


def test_a_json_array_with_other_field_names_can_be_imported(db: MemoryClient, importing: Import) -> None:
    content = '[\r\n  {"id": "a", "n": "1"},\r\n  {\r\n    "id": "b", "n": [\r\n  2.0]\r\n  }\r\n]\r\n'
    assert importing(content, "--key-column", "id", "--value-column", "n", name="x")[0] == 0
    assert dict(db.scan()) == {b"a": b"1", b"b": b"[2.0]"}


class Restarting(MemoryClient):
    """A client of a cluster that does not answer certain calls."""

    calls = 0
    away = range(2, 5)

    def put_many(self, pairs: Any, *, ttl: float | None = None) -> None:
        self.calls += 1
        if self.calls in self.away:
            raise nokv.ConnectError("connection refused")
        super().put_many(pairs, ttl=ttl)


@pytest.mark.parametrize("away", [range(1, 3), range(2, 5)])
def test_an_import_survives_the_restart_of_a_node(
    importing: Import, monkeypatch: pytest.MonkeyPatch, db: MemoryClient, away: range
) -> None:
    monkeypatch.setattr(Restarting, "away", away)
    monkeypatch.setattr(loop, "PAUSE_S", 0)
    monkeypatch.setattr(progress, "LINE_EVERY_S", 0)
    monkeypatch.setattr(nokv, "Client", lambda _url, **_options: Restarting(db.store))
    code, messages = importing("key,value\n" + "".join(f"k{number},v\n" for number in range(1200)))
    assert code == 0
    assert messages.count("waiting for the cluster") == 1
    assert "import: 1,000 rows" in messages
    assert sum(1 for _ in db.scan()) == 1200


def test_an_import_without_a_cluster_ends_at_once(
    importing: Import, monkeypatch: pytest.MonkeyPatch, db: MemoryClient
) -> None:
    class Gone(MemoryClient):
        def now(self) -> int:
            raise nokv.ConnectError("connection refused")

    monkeypatch.setattr(nokv, "Client", lambda _url, **_options: Gone(db.store))
    code, messages = importing("key,value\na,1\n")
    assert (code, messages) == (4, "error: connection refused\n")
