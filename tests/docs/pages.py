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


def console_steps(block: Block) -> Iterator[tuple[str, str]]:
    """The commands of a `console` block, each with its expected output."""
    for step in re.split(r"^\$ ", block.text, flags=re.MULTILINE)[1:]:
        command, _, expected = step.partition("\n")
        yield command, expected


def spaced(text: str) -> str:
    """The lines of a text with single spaces, since the widths of columns vary."""
    return "\n".join(" ".join(line.split()) for line in text.strip().splitlines())


def glob_of(expected: str) -> str:
    """The expected output as a pattern for fnmatch."""
    return re.sub(r"([\[?*])", r"[\1]", expected).replace("...", "*")
