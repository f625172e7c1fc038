"""The pages of the documentation, and their parts: code blocks, text, headings."""

import re
import runpy
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).parents[2]
PAGES: Final = tuple(sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")]))
NAMES: Final = tuple(str(page.relative_to(ROOT)) for page in PAGES)

REFERENCE: Final = runpy.run_path(str(ROOT / "ops/docs/reference.py"), run_name="reference")
"""What writes the generated pages."""

_BLOCK: Final = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.DOTALL | re.MULTILINE)


class Block(NamedTuple):
    """A fenced code block. `line` is the number of its first line of code."""

    language: str
    text: str
    line: int


def read(name: str) -> str:
    """The text of a page, named by its path in the repository."""
    return (ROOT / name).read_text(encoding="utf-8")


def blocks(name: str, *languages: str) -> Iterator[Block]:
    """The code blocks of a page in these languages."""
    text = read(name)
    for found in _BLOCK.finditer(text):
        if found[1] in languages:
            yield Block(found[1], found[2], text.count("\n", 0, found.start(2)) + 1)


def prose(name: str) -> str:
    """A page without its code blocks."""
    return _BLOCK.sub("", read(name))


def anchors(name: str) -> set[str]:
    """The anchors of a page's headings, as GitHub makes them."""
    headings = re.findall(r"^#+ (.*)$", prose(name), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-") for heading in headings}
