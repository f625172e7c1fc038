"""The manual has one term for each concept. docs/architecture/glossary.md defines the terms."""

import re

import pytest

from tests.docs.pages import NAMES, prose

REPLACED = {
    r"[Pp]rocessor time": "CPU time",
    r"[Ff]igures?": "metrics or results",
    r"(?:two|three|five|all|missing|fewer|lost|number of|region's) copies": "replicas",
    r"[Cc]op(?:y|ies) of (?:a|each) region": "replica",
    r"(?:a|each|its|the|all) peers?(?! (?:id|plane))": "replica or node",
    r"[Ff]olders?": "directory",
    r"[Pp]ieces?": "chunk",
    r"SDK": "client",
    r"set back": "rolled back",
    r"(?<!cycle )[Cc]ollectors?": "garbage collection or log reclamation",
}
"""Pattern of a replaced term -> the term to use."""
MANUAL = [name for name in NAMES if name != "CHANGELOG.md"]
"""The changelog keeps the wording of past releases."""


def words(name: str) -> str:
    """The text of a page on one line, without code and link targets, which may contain released names."""
    return " ".join(re.sub(r"`[^`]*`|\]\([^)]*\)", "|", prose(name)).split())


@pytest.mark.parametrize("name", MANUAL)
def test_a_page_uses_no_replaced_term(name: str) -> None:
    text = words(name)
    found = {match: term for pattern, term in REPLACED.items() for match in re.findall(rf"\b(?:{pattern})\b", text)}
    assert not found, f"{name}: replace these terms: {found}"
