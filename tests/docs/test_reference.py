"""The reference pages agree with the code."""

import re

import nokv
from nokv.config import NodeConfig
from nokv.proto.replication.region_changes import ChangeRefusalReason
from nokv.proto.stores import StoreRefusalReason
from nokv.settings.values import flatten
from tests.docs.pages import REFERENCE, read


def test_generated_pages_are_up_to_date() -> None:
    assert REFERENCE["main"](["--check"]) == 0, "run: python ops/docs/reference.py"


def test_limits_are_those_of_the_code() -> None:
    """The value of a row contains the default of each setting that the row names."""
    defaults = flatten(NodeConfig())
    rows = [row.split(" | ") for row in read("docs/reference/limits.md").splitlines() if row.startswith("| ")]
    checked = 0
    for _what, value, setting, _reason in (row for row in rows if len(row) == 4):
        for path in re.findall(r"`(\w+\.\w+)`", setting):
            shown = REFERENCE["default_text"](path, defaults[path])
            assert shown in value or (shown == "0" and "none" in value), f"{path} is {shown}, the page says {value}"
            checked += 1
    assert checked > 15


def test_every_error_is_explained() -> None:
    page = read("docs/reference/errors.md")
    errors = {name for name in dir(nokv) if name.endswith("Error")}
    codes = {code.name.lower() for code in (*ChangeRefusalReason, *StoreRefusalReason)}
    assert {name for name in errors | codes if f"`{name}`" not in page} == {"NokvError"}
