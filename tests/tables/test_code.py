"""Which migrations may get made-up records."""

import dis
import os
import re
from decimal import Decimal

import pytest

from nokv.tables.inference.code import is_self_contained

STATES, DIGITS = {"a": "b"}, re.compile(r"\d")


def numbers(row):
    STATES[row["state"]] = len(row)


def renames(row):
    row["state"] = STATES[row["state"].lower()] if row["state"] in STATES else STATES.get(row["other"])


@pytest.mark.parametrize("function", [renames, str.lower, lambda row: Decimal(DIGITS.sub("", row[1:]))])
def test_a_function_of_its_record_and_of_constants_is_self_contained(function):
    assert is_self_contained(function)


@pytest.mark.parametrize(
    "function", [numbers, STATES.pop, print, lambda rows: [numbers(one) for one in rows], lambda row: os.putenv(*row)]
)
def test_a_function_that_may_have_side_effects_is_not_self_contained(function):
    assert not is_self_contained(function)


def forgets(row):
    del re.last_row


@pytest.mark.parametrize(
    "function", [forgets, lambda row: setattr(re, "last_row", row), lambda row: __import__("os").remove(row)]
)
def test_a_function_that_changes_or_imports_a_module_is_not_self_contained(function):
    assert not is_self_contained(function)


def test_this_python_has_no_unknown_target_of_assignments_and_imports():
    """If this test fails, follow "A new version of Python" in nokv/tables/inference/code.py."""
    targets = {name.split("_")[1] for name in dis.opmap if name.startswith(("STORE_", "DELETE_", "IMPORT_"))}

    assert targets <= {"ATTR", "DEREF", "FAST", "FROM", "GLOBAL", "NAME", "SLICE", "STAR", "SUBSCR"}
