"""Tables travel from a real PostgreSQL through CSV into a real node, and back without a difference."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import nokv
from nokv.testing.cluster import LocalCluster
from ops.bench.comparison.rounds import MissingError
from ops.bench.systems.postgres_cluster import ROLE, PostgresCluster, find_programs
from tests.docs.pages import blocks

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.xdist_group("docs")]

GUIDE = "docs/table-postgres.md"
Run = Callable[[str], str]

ALL_TYPES = r"""
SET timezone = 'Europe/Berlin';
CREATE TABLE things (
    id bigint PRIMARY KEY, name text, flag boolean, ratio double precision, price numeric, token uuid, data bytea,
    day date, clock time, local timestamp, at timestamptz, took interval, extra jsonb
);
INSERT INTO things VALUES
    (9223372036854775807, '+49', true, 0.1, 123456789012345678901234567890.10, gen_random_uuid(), '\x00ff',
     '2030-01-31', '08:00:00.000001', '2030-01-31 08:00', '2030-07-01 08:00:00.5', '1 day 2 hours', '{"a": [1, "x"]}'),
    (-9007199254740993, '@a', false, 1e300, -0.000000001, NULL, '', '0001-01-01', '00:00', '9999-12-31 23:59:59',
     '1890-01-01 00:00', '-1 day 2 hours 0.5 seconds', '"text"'),
    (1, '\.', NULL, 'NaN', 'NaN', NULL, NULL, NULL, NULL, NULL, NULL, '100 hours', '[]'),
    (2, '', NULL, '-Infinity', 0, NULL, NULL, NULL, NULL, NULL, NULL, '0', '12345678901234567890'),
    (3, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL),
    (4, E' a,"b"\r\n\tß😀;', NULL, 5e-324, 1e40, NULL, NULL, NULL, NULL, NULL, NULL, '-0.000001 seconds', 'true');
\copy things TO 'things.csv' csv header
CREATE TABLE words (word text PRIMARY KEY);
INSERT INTO words VALUES ('\.'), (''), (' '), ('=1'), ('NULL');
\copy words TO 'words.csv' csv header
"""
PROGRAM = """
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import nokv


@dataclass
class Thing:
    id: int
    name: str | None
    flag: bool | None
    ratio: float | None
    price: Decimal | None
    token: UUID | None
    data: bytes | None
    day: date | None
    clock: time | None
    local: datetime | None
    at: datetime | None
    took: timedelta | None
    extra: Any


@dataclass
class Word:
    word: str


things = nokv.Table(nokv.Client(), "things", nokv.Msgpack(Thing), key="id")
words = nokv.Table(nokv.Client(), "words", nokv.Json(Word), key="word")
"""
ROUND_TRIP = r"""
python -c 'import store; store.{0}.create()'
nokv table import --app store:{0} {0}.csv
nokv table export {0} back.csv --app store:{0} --format postgres
psql -Atq <<'SQL'
CREATE TEMP TABLE back (LIKE {0});
\copy back FROM 'back.csv' csv header
TABLE {0} EXCEPT TABLE back;
TABLE back EXCEPT TABLE {0};
SELECT count(*) FROM back;
SQL
"""


@pytest.fixture(scope="module")
def postgres() -> Iterator[dict[str, str]]:
    """The environment of `psql` for a new server."""
    try:
        programs = find_programs()
    except MissingError as error:
        pytest.skip(str(error))
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        server = PostgresCluster(programs, Path(directory), 1)
        try:
            server.start()
            port = server.url.rpartition(":")[2].partition("/")[0]
            path = os.pathsep.join([str(Path(sys.executable).parent), str(programs), os.environ["PATH"]])
            yield {"PATH": path, "PGHOST": "127.0.0.1", "PGPORT": port, "PGUSER": ROLE, "PGDATABASE": "postgres"}
        finally:
            server.stop()


@pytest.fixture
def run(postgres: dict[str, str], node: LocalCluster, tmp_path: Path) -> Iterator[Run]:
    """Runs a shell script, and returns its output."""
    (tmp_path / "psqlrc").write_text("\\set QUIET on\n\\set ON_ERROR_STOP on\n")
    settings = {"NOKV_URL": node.url, "PSQLRC": str(tmp_path / "psqlrc"), "PGCLIENTENCODING": "UTF8"}

    def run(script: str) -> str:
        environment = os.environ | postgres | settings
        done = subprocess.run(
            ["sh", "-ec", script], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    yield run
    with nokv.Client(node.url) as db:
        db.delete_range(b"")


def test_the_guide_ends_with_equal_counts_and_no_difference(run: Run, node: LocalCluster, tmp_path: Path) -> None:
    sql, program, *scripts = blocks(GUIDE, "sql", "python", "sh")
    (tmp_path / "store.py").write_text(program.text.replace("nokv://127.0.0.1:6658", node.url))
    run(f"psql <<'SQL'\n{sql.text}SQL")

    output = "".join(run(script.text) for script in scripts)

    assert output == "2\ncustomers: 2 records, no differences\n0\n"


def test_all_types_return_without_a_difference(run: Run, tmp_path: Path) -> None:
    (tmp_path / "store.py").write_text(PROGRAM)
    run(f"psql <<'SQL'\n{ALL_TYPES}SQL")

    assert [run(ROUND_TRIP.format(table)) for table in ("things", "words")] == ["6\n", "5\n"]
