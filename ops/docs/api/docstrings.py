"""Turns a docstring in Google's style into Markdown."""

import re
import textwrap
from typing import Final

import griffe

from ops.docs.api.contents import COMMON_ERRORS

WIDTH: Final = 120


def sections(definition: griffe.Object) -> list[griffe.DocstringSection]:
    """The parts of a docstring. The package writes "Fields" for the section that griffe knows as "Attributes"."""
    if not definition.docstring:
        return []
    parsed = griffe.Docstring("")
    parsed.value = re.sub(r"^Fields:$", "Attributes:", written(definition), flags=re.MULTILINE)
    options = {"warnings": False, "returns_multiple_items": False, "returns_named_value": False}
    parsed.value = re.sub(r"^ {4}\w+(, \w+)+:", lambda names: names[0].replace(", ", ","), parsed.value, flags=re.M)
    return griffe.parse_google(parsed, **options)


def written(definition: griffe.Object) -> str:
    """The text of a docstring. If only an example follows the first line, the formatter has removed its indentation."""
    summary, gap, rest = definition.docstring.value.partition("::\n\n")
    return summary + gap + (rest if rest.startswith(" ") else textwrap.indent(rest, "    "))


def described_fields(kind: griffe.Object) -> dict[str, str]:
    """The descriptions in the section "Fields" of a class, by name."""
    items = [item for section in sections(kind) if section.kind.value == "attributes" for item in section.value]
    return {name: item.description for item in items for name in item.name.split(",")}


def markdown(definition: griffe.Object) -> list[str]:
    """The blocks of a docstring, without the section "Fields"."""
    blocks = []
    for section in sections(definition):
        kind = section.kind.value
        if kind == "text":
            blocks += paragraphs(section.value)
        elif kind in ("returns", "yields"):
            blocks.append(wrapped(f"**{kind.title()}** {escaped(section.value[0].description)}"))
        elif kind == "parameters":
            blocks += ["**Arguments**", "\n".join(bullet(code(one.name), one.description) for one in section.value)]
        elif kind == "raises":  # a line may name several errors, each with its reason
            text = " ".join(f"\0{one.annotation}: {one.description}" for one in section.value)
            errors = [one.split(": ", 1) for one in re.split(r"\0|(?<=\.)\s(?=\w+Error: )", text)[1:]]
            items = [bullet(code(name), reason) for name, reason in errors if not is_common(name, reason)]
            if items:
                blocks += ["**Raises**", "\n".join(items)]
        elif kind == "admonition":  # any other line with a colon before indented lines
            blocks += paragraphs(f"{section.title}:\n\n{textwrap.indent(section.value.contents, '    ')}")
        elif kind != "attributes":
            raise ValueError(f"the docstring of {definition.name} has a section of the unsupported kind {kind}")
    return blocks


def is_common(error: str, reason: str) -> bool:
    """Whether the index of the reference explains this error for all calls."""
    return " ".join(reason.split()) in COMMON_ERRORS.get(error, ())


def paragraphs(text: str) -> list[str]:
    """Free text. An indented part is an example."""
    blocks = []
    for found in re.finditer(r"(?P<example>(?:^ {4}.*\n+)+)|(?:^.+\n)+", text + "\n", re.MULTILINE):
        if found["example"]:
            blocks.append(fenced(textwrap.dedent(found[0]).strip()))
        elif found[0].startswith("|"):
            blocks.append(found[0].strip())
        else:
            items = re.split(r"\n(?=- )", re.sub(r"::$", ":", found[0].strip()))
            blocks.append("\n".join(wrapped(escaped(one), "  " * one.startswith("- ")) for one in items))
    return blocks


def fenced(source: str) -> str:
    """A block of code. The tests of the manual run blocks in the language "python", but not those in "py"."""
    return f"```py\n{source}\n```"


def code(names: str) -> str:
    """Names that are separated by commas, each as code."""
    return ", ".join(f"`{name.strip()}`" for name in names.split(","))


def bullet(head: str, description: str) -> str:
    """An item of a list."""
    return wrapped(f"- {head}: {escaped(description)}" if description else f"- {head}", "  ")


def wrapped(text: str, indent: str = "") -> str:
    """A paragraph in lines of the manual's width. A line neither ends within code or a link, nor begins like a list."""
    text = re.sub(
        r"`[^`]+`|\[[\w ]+\]\(| [-+>](?= )", lambda found: found[0].replace(" ", "\0"), " ".join(text.split())
    )
    lines = textwrap.fill(text, WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
    return lines.replace("\0", " ")


def escaped(text: str) -> str:
    """Text in which only backticks are markup. A path of a page of the manual becomes a link."""

    def replaced(found: re.Match[str]) -> str:
        if found["page"]:
            return f"[{found[0]}](../../{found['page']})"
        return {"<": "&lt;", "*": "\\*"}.get(found[0], found[0])

    return re.sub(r"`[^`]+`|\bdocs/(?P<page>[\w/-]+\.md(?:#[\w-]+)?)|[<*]", replaced, text)
