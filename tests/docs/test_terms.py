"""The manual has one term for each concept. docs/architecture/glossary.md defines the terms."""

import re

import pytest

from tests.docs.pages import NAMES, blocks, prose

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
GUIDES = [name for name in NAMES if re.fullmatch(r"README\.md|docs/(operate/|tutorial/)?[^/]+", name)]
"""Pages whose readers need not know the architecture."""
INTERNAL_TERMS = ("manifest", "oracle", "safe point", "group 0")
IN_MEMORY_GUIDES = ("docs/testing.md", "docs/tutorial/test.md")
"""Here, "the store" is a `MemoryStore`."""
STORE_AS_NOUN = re.compile(
    r"\b(?:a|the|each|every|any|all|its|this|these|one|two|three|other|another|same|new|of|on|per) stores?\b"
    r"|\bstore(?:'s| ids?| \d+)\b",
    re.IGNORECASE,
)


def words(name: str) -> str:
    """The text of a page on one line, without code and link targets, which may contain released names."""
    return " ".join(re.sub(r"`[^`]*`|\]\([^)]*\)", "|", prose(name)).split())


@pytest.mark.parametrize("name", MANUAL)
def test_a_page_uses_no_replaced_term(name: str) -> None:
    text = words(name)
    found = {match: term for pattern, term in REPLACED.items() for match in re.findall(rf"\b(?:{pattern})\b", text)}
    assert not found, f"{name}: replace these terms: {found}"


@pytest.mark.parametrize("name", GUIDES)
def test_a_guide_defines_each_internal_term_that_it_uses(name: str) -> None:
    """A definition has the term in italics, at its first use in the text. Terms in shown output count too."""
    output = " ".join(block.text for block in blocks(name, "console", "text"))
    text = f"{words(name)} {output}".lower()
    for term in INTERNAL_TERMS:
        first_use = re.search(rf"(\**)\b{term}s?\b", text)
        assert first_use is None or first_use[1] == "*", f"{name}: avoid '{term}', or define it at its first use"


@pytest.mark.parametrize("name", [name for name in GUIDES if name not in IN_MEMORY_GUIDES])
def test_a_guide_says_node_or_cluster_instead_of_store(name: str) -> None:
    assert STORE_AS_NOUN.findall(words(name)) == []
