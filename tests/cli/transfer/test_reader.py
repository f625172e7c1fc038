"""The reader gives rows, or an error with a line, whatever the bytes and the sizes of its chunks are."""

import csv
import gzip
import io
import json
from random import Random

import pytest

from nokv.exchange import csv_rows, json_rows, text
from nokv.exchange.csv_rows import Wanted
from nokv.exchange.formats import FileError
from nokv.exchange.reader import read_sheet
from nokv.exchange.text import Source
from tests.cli.transfer.files import opened

PARTS = [*"ab1,;|\t\"'\\[]{}: \r\n\0\x1a\ufeffä😀", "\r\n", '""', "NULL", "key", "sep=", "nokv.expires_at", "\\ud800"]


def random_text(random, length):
    return "".join(random.choices(PARTS, k=random.randrange(length)))


def saved(random, rows):
    """The rows in a random format and encoding."""
    objects = [{"key": key, "value": value} for key, value in rows]
    table = io.StringIO()
    line_end = random.choice(["\n", "\r\n", "\r"])
    csv.writer(table, delimiter=random.choice(",;\t|"), lineterminator=line_end).writerows([("key", "value"), *rows])
    lines = "".join(json.dumps(one, ensure_ascii=False) + line_end for one in objects)
    content = random.choice([table.getvalue(), lines, json.dumps(objects, indent=random.choice([None, 1]))])
    encoded = content.encode(random.choice(["utf-8", "utf-8-sig", "utf-16"]))
    return gzip.compress(encoded) if random.random() < 0.2 else encoded


def read(content, source=Source(), wanted=Wanted(["key"])):  # noqa: B008
    """The rows, and the error that has ended them."""
    rows = []
    try:
        rows.extend(read_sheet(opened(content), source, wanted).rows)
    except FileError as error:
        return rows, error
    return rows, None


@pytest.mark.parametrize("seed", range(4))
def test_damaged_files_give_rows_or_an_error_with_a_line(seed):
    random = Random(seed)
    for _ in range(1000):
        content = bytearray(saved(random, [(random_text(random, 4), random_text(random, 6)) for _ in range(3)]))
        for _ in range(random.randrange(4)):
            at = random.randrange(len(content) + 1)
            damage = random.choice([random.randbytes(random.randrange(3)), random_text(random, 5).encode()])
            content[at : at + random.choice([0, 1, 5, 1000])] = damage
        content = random.choice([bytes(content)] * 8 + [random.randbytes(30), random_text(random, 40).encode()])
        encoding = random.choice([None] * 6 + ["cp1252", "utf-16", "shift_jis", "utf-7"])
        source = Source(
            form=random.choice([None, None, "csv", "ndjson", "postgres"]),
            encoding=encoding,
            null=random.choice([None, "NULL"]),
        )

        rows, error = read(content, source, Wanted(random.choice([[], ["key"]]), takes_others=random.random() < 0.5))

        lines = [row.line for row in rows] + ([error.line] if error else [])
        assert lines == sorted(lines) and all(line >= 1 for line in lines), content
        assert error is None or str(error).startswith(f"line {error.line}: ")


@pytest.mark.parametrize("seed", range(4))
def test_rows_and_lines_do_not_depend_on_the_size_of_chunks(seed, monkeypatch):
    random = Random(seed)
    for _ in range(50):
        pairs = [(f"k{at}", random_text(random, 60) + ".") for at in range(20)]
        content = saved(random, pairs)
        monkeypatch.setattr(text, "CHUNK_BYTES", 1 << 20)
        whole = read(content)
        monkeypatch.setattr(text, "CHUNK_BYTES", random.randrange(30, 90))

        assert read(content) == whole and whole[1] is None
        cells = [
            [one if isinstance(one, str) else json.loads(bytes(one)) for one in row.fields.values()] for row in whole[0]
        ]
        assert list(map(tuple, cells)) == pairs


@pytest.mark.parametrize(
    ("start", "long_row", "cause"),
    [
        ("key\na\n", "b" * 3000, "the row has more than 2,000 characters"),
        ("key\na\n", '"b\n' * 1 + "c\n" * 3000, "quote never closed"),
        ("key\na\n", "b" + "," * 300, "more than 100 cells"),
        ('{"key": 1}\n\n', '{"key": [' + "1," * 300 + "1]}", "more than 100 values"),
        ('[{"key": 1},\n\n', '{"key": "' + "b" * 3000 + '"}]', "the row has more than 2,000 characters"),
        ('[{"key": 1},\n\n', '{"key": ' + "[" * 300, "more than 100 levels"),
    ],
    ids=range(6),
)
def test_a_row_beyond_a_limit_is_refused_after_the_rows_before_it(monkeypatch, start, long_row, cause):
    for module in (csv_rows, json_rows):
        monkeypatch.setattr(module, "ROW_VALUES_MAX", 100)

    (first, *others), error = read(start + long_row, Source(row_chars_max=2000))

    assert not first.fault
    assert cause in (others[0].fault if others else str(error)) and (others[0] if others else error).line == 3
