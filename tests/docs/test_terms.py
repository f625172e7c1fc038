"""The manual has one term for each concept. docs/architecture/glossary.md defines the terms."""

import re

import pytest

from tests.docs.pages import NAMES, REFERENCE, blocks, prose, read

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
STANDARD = {
    r"[Rr]ights|[Tt]he right to": "permissions, or access control",
    r"[Bb]orders?": "boundary or split key",
    r"[Ff]ounders?": "initial member",
    r"[Ff]ound(?:ed|ing)": "bootstrap",
    r"way back": "downgrade",
    r"node by node": "rolling upgrade",
    r"recognises? (?:its|the) (?:own )?repetition": "idempotent",
    r"(?:lowers?|limits) the rate": "throughput",
}
"""The same for terms that released messages and docstrings still have, and with them the generated pages."""
SEARCHED = {
    "Raft": "README.md",
    "Percolator": "README.md",
    "throughput": "docs/performance.md",
    "idempotent": "docs/jobs.md",
    "secondary index": "docs/tables.md",
    "pagination": "docs/tables.md",
    "backfill": "docs/reference/table-changes.md",
    "backpressure": "docs/reference/client.md",
    "rolling upgrade": "docs/operate/upgrades.md",
    "downgrade": "docs/operate/upgrades.md",
    "bootstrap": "docs/operate/cluster-setup.md",
    "high availability": "docs/operate/cluster-setup.md",
    "permissions": "docs/operate/access.md",
    "boundaries": "docs/operate/scaling.md",
}
"""A term that readers search for -> the page that has it in a heading or in its introduction."""
WRITTEN = [name for name in NAMES if name.startswith(("README", "docs/")) and REFERENCE["NOTICE"] not in read(name)]
"""The pages of the manual that are not generated."""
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
    replaced = REPLACED | STANDARD if name in WRITTEN else REPLACED
    found = {match: term for pattern, term in replaced.items() for match in re.findall(rf"\b(?:{pattern})\b", text)}
    assert not found, f"{name}: replace these terms: {found}"


@pytest.mark.parametrize(("term", "name"), SEARCHED.items())
def test_a_term_of_the_field_stands_in_a_heading_or_the_introduction(term: str, name: str) -> None:
    introduction = prose(name).partition("\n## ")[0]
    headings = re.findall(r"^#+ (.+)$", prose(name), re.MULTILINE)
    assert term.lower() in " ".join([*introduction.split(), *headings]).lower()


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
