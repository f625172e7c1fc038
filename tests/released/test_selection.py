"""A released test runs unless it depends on internals, is listed, or has the code of a newer test."""

from pathlib import Path
from random import Random

import pytest

from ops.release.commits import RELEASES
from tests import soak
from tests.released.interface import Interface
from tests.released.selection import Exclusion, Selection, read_amendments, read_exclusions
from tests.released.sources import Sources

pytestmark = pytest.mark.slow

HEAD = """
import nokv
from nokv.client.moved import Client
from nokv.removed import Kind
from tests.support import counted, plain
"""
SUPPORT = """
from nokv.removed import Kind
def counted(): return Kind
def plain(): return 1
"""
CONFTEST = """
import pytest
from tests.support import counted
@pytest.fixture
def store(): return counted()
@pytest.fixture
def db(store): return store
"""


def release(root: Path, tests: str, support: str = SUPPORT) -> Sources:
    (root / "tests/part").mkdir(parents=True)
    for name, text in {"support.py": support, "part/conftest.py": CONFTEST, "part/test_a.py": HEAD + tests}.items():
        (root / "tests" / name).write_text(text)
    return Sources(root, Interface(soak.ROOT))


@pytest.mark.parametrize(
    ("test", "reason"),
    [
        ("def test_a(): nokv.Table(Client(), plain())", ""),
        ("def test_a(): Kind = 1; print(Kind)", ""),
        ("@pytest.fixture\ndef store(): pass\ndef test_a(db): pass", ""),
        ("def test_a(): Kind.GET", "uses nokv.removed.Kind"),
        ("def test_a(): counted()", "uses nokv.removed.Kind"),
        ("def test_a(db): pass", "uses nokv.removed.Kind"),
        ("@pytest.fixture(autouse=True)\ndef each(db): pass\ndef test_a(): pass", "uses nokv.removed.Kind"),
        ("def test_a(): import nokv.mvcc", "uses nokv.mvcc"),
        ("def test_a(): patch('nokv.mvcc.LIMIT', 1)", "uses nokv.mvcc.LIMIT"),
        ("def test_a(): run('from nokv.mvcc import gc')", "uses nokv.mvcc.gc"),
        ("app = App()\n@app.get('/')\ndef page(): Kind\ndef test_a(): app", "uses nokv.removed.Kind"),
        ("def test_a(): Client()._net", "uses the private attribute _net"),
    ],
)
def test_internals_are_found_through_helpers_and_fixtures(tmp_path: Path, test: str, reason: str) -> None:
    (verdict,) = Selection([]).verdicts("0.1", release(tmp_path, test))

    assert (verdict.kind, verdict.reason) == ("internals" if reason else "runs", reason)


def test_only_the_code_of_chosen_tests_remains_on_its_lines(tmp_path: Path) -> None:
    sources = release(tmp_path, "def test_a(db): pass\ndef test_b(): Client(plain())")

    sources.keep_only({one for verdict in Selection([]).verdicts("0.1", sources) for one in verdict.statements})

    lines = (tmp_path / "tests/part/test_a.py").read_text().splitlines()
    assert (lines[2], lines[5:]) == ("from nokv import Client as Client; ", ["", "def test_b(): Client(plain())"])
    assert not any("Kind" in path.read_text() or "counted" in path.read_text() for path in tmp_path.rglob("*.py"))


def test_a_test_runs_again_only_if_its_code_or_its_files_differ(tmp_path: Path) -> None:
    selection, tests = Selection([]), "def test_a(): plain()\ndef test_b(): open(__file__)"
    versions = {"0.3": SUPPORT, "0.2": SUPPORT + "# a comment", "0.1": SUPPORT.replace("1", "2")}

    kinds = [
        [verdict.kind for verdict in selection.verdicts(name, release(tmp_path / name, tests, support))]
        for name, support in versions.items()
    ]

    assert kinds == [["runs", "runs"], ["repeated", "runs"], ["runs", "runs"]]


def test_an_exclusion_applies_only_to_its_releases(tmp_path: Path) -> None:
    selection = Selection([Exclusion("wrong result", "expected 2", ["test_a.py::test_a"], ["0.2"])])
    sources = release(tmp_path, "def test_a(): plain()")

    verdicts = [*selection.verdicts("0.2", sources), *selection.verdicts("0.1", sources)]

    assert [(one.kind, one.reason) for one in verdicts] == [("wrong result", "expected 2"), ("runs", "")]


def test_each_exclusion_has_a_reason_and_known_releases() -> None:
    assert all(one.reason and one.tests and {*one.releases} <= RELEASES.keys() for one in read_exclusions())


def test_each_amendment_names_known_releases() -> None:
    changes = [change for one in read_amendments() for change in one.changes]
    assert {release for releases, *_ in changes for release in releases.split()} <= RELEASES.keys()


def test_soak_runs_all_releases_up_to_the_last_one() -> None:
    assert list(soak.released(Random(1))) == [(".venv/bin/python", "-m", "tests.released")]
