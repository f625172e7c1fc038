"""The pages for developers agree with the code: names of files and classes, messages, limits, import rules."""

import re
from functools import cache

import pytest

from nokv.config import NodeConfig
from nokv.proto.frame import Kind
from nokv.settings.values import flatten
from tests.docs.pages import NAMES, REFERENCE, ROOT, prose, read
from tests.test_layers import ALLOWED

PAGES = [name for name in NAMES if name.startswith(("docs/architecture/", "docs/contributing/", "CONTRIBUTING"))]
TOOLS = {"node", "cli", "testing"}
"""Packages that may import each other."""


@cache
def source() -> str:
    """All Python code that the pages describe."""
    files = [path for top in ("nokv", "tests/sim") for path in sorted((ROOT / top).rglob("*.py"))]
    return "\n".join(path.read_text() for path in files)


@pytest.mark.parametrize("name", PAGES)
def test_files_that_are_named_exist(name: str) -> None:
    """Paths are relative to nokv/, or begin at the top of the repository."""
    folders = "|".join([*ALLOWED, "nokv", "tests", "ops"])
    for path in re.findall(rf"`((?:{folders})/[\w/.]*|[\w/]+\.py)`", prose(name)):
        assert (ROOT / path).exists() or (ROOT / "nokv" / path).exists(), f"{name}: there is no {path}"


@pytest.mark.parametrize("name", PAGES)
def test_classes_and_methods_that_are_named_exist(name: str) -> None:
    for identifier in re.findall(r"`([A-Z][a-z]+(?:[A-Z][a-z]+)+|[A-Z][A-Za-z]+\.\w+)`", prose(name)):
        for part in identifier.split("."):
            assert re.search(rf"\b{part}\b", source()), f"{name}: there is no {identifier}"


@pytest.mark.parametrize("name", PAGES)
def test_limits_are_those_of_the_code(name: str) -> None:
    """The page gives a setting or a constant with its value in parentheses."""
    defaults = flatten(NodeConfig())
    for path, shown in re.findall(r"`([a-z]+\.[a-z_]+)` \((\d[^)]*)\)", prose(name)):
        assert shown == REFERENCE["default_text"](path, defaults[path]), f"{name}: {path}"
    for constant, shown in re.findall(r"`([A-Z_]+)` \((\d[\d,]*)\)", prose(name)):
        values = re.findall(rf"^{constant}: Final = ([\d_]+)$", source(), re.M)
        assert int(shown.replace(",", "")) in map(int, values), f"{name}: {constant}"


def test_every_message_is_explained() -> None:
    named = re.findall(r"`([A-Z_]+)`", prose("docs/architecture/messages.md"))
    assert set(named) == set(Kind.__members__)


def test_packages_are_listed_above_those_that_import_them() -> None:
    section = read("docs/architecture/overview.md").partition("\n## Packages\n")[2].partition("\n## ")[0]
    packages = [name for row in re.findall(r"^\| (`.*?) \|", section, re.M) for name in re.findall(r"`(\w+)`", row)]
    assert set(packages) == {name.partition(".")[0] for name in ALLOWED} - {"version"}
    for place, package in enumerate(packages):
        rules = [allowed for name, allowed in ALLOWED.items() if name.partition(".")[0] == package]
        imported = {name.partition(".")[0] for allowed in rules for name in allowed} - {package}
        above = set(packages[:place]) | (TOOLS if package in TOOLS else set())
        assert imported <= above, f"{package} imports {imported - above}"
