"""Which migrations may get made-up records."""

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
