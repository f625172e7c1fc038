"""Lets MkDocs build a site from pages that are written for a Git host. mkdocs.yml names this file.

- The navigation is made from the index, docs/README.md.
- A link that leaves docs/ leads to a page below repository/, which shows the linked file or directory.
- Anchors, lists and tables follow GitHub's rules where those of Python-Markdown differ.
"""

import posixpath
import re
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from markdown_it import MarkdownIt
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page
from pygments.lexers import find_lexer_class_for_filename

INDEX: Final = "README.md"
OUTSIDE: Final = "repository/"
IMAGES: Final = (".png", ".svg", ".jpg", ".gif")
_CODE_OR_LINK: Final = re.compile(r"(?s:(`+).+?\1)|\]\((?![a-z]+:|/)(?P<path>[^)#\s]+)(?P<anchor>#[^)]*)?\)")


def on_config(config: MkDocsConfig) -> None:
    """Set the navigation."""
    config.nav = navigation(Path(config.docs_dir, INDEX).read_text(encoding="utf-8"))


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add the style sheet, and everything outside docs/ that a page links to. MkDocs reports missing targets."""
    files.append(File.generated(config, "site.css", abs_src_path=str(Path(__file__).with_name("site.css"))))
    root = Path(config.docs_dir).parent
    unread = [(page, f"docs/{page.src_uri}") for page in files.documentation_pages()]
    while unread:
        page, source = unread.pop()
        page.content_string, targets = relinked(page.content_string, source, root)
        for target in targets:
            uri = uri_of(target)
            if not uri.startswith(OUTSIDE) or uri in files.src_uris or not (root / target).exists():
                continue
            file = File.generated(config, uri, content=shown(target, root), inclusion=InclusionLevel.NOT_IN_NAV)
            files.append(file)
            if file.is_documentation_page():
                unread.append((file, f"{target}/{INDEX}" if (root / target).is_dir() else target))


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Adapt a page to Python-Markdown."""
    config.mdx_configs["toc"]["slugify"] = github_anchors()
    return for_python_markdown(markdown)


# ---- navigation -----------------------------------------------------------------------------------------------------


def navigation(index: str) -> list[Any]:
    """The navigation in the format of mkdocs.yml. Headings of the levels 2 and 3 are its sections.

    A page is listed at its first link without an anchor, with the text of that link. A link above the first section
    counts only if no section has the page.
    """
    link = re.compile(r"\[([^\]]+)\]\((?![a-z]+:)([^)#]+\.md)\)")
    introduction, *parts = re.split(r"^(###?) (.+)$", index, flags=re.MULTILINE)
    listed = {INDEX}

    def entries(text: str) -> list[Any]:
        found = []
        for title, target in link.findall(text):
            uri = uri_of(posixpath.normpath(f"docs/{target}"))
            if uri not in listed:
                listed.add(uri)
                found.append({" ".join(title.replace("`", "").split()): uri})
        return found

    sections: list[tuple[str, list[Any]]] = []
    for level, title, text in zip(parts[::3], parts[1::3], parts[2::3], strict=True):
        pages = entries(text)
        if level == "##":
            sections.append((title, pages))
        elif pages:
            sections[-1][1].append({title: pages})
    return [{"Home": INDEX}, *entries(introduction), *({title: pages} for title, pages in sections if pages)]


# ---- files outside docs/ --------------------------------------------------------------------------------------------


def uri_of(path: str) -> str:
    """Where the site has a file or directory of the repository."""
    if path.startswith("docs/"):
        return path.removeprefix("docs/")
    return OUTSIDE + (path if path.endswith((".md", *IMAGES)) else f"{path}.md")


def relinked(text: str, source: str, root: Path) -> tuple[str, list[str]]:
    """A page with links for the site, and the paths of their targets. All paths start at the repository's root."""
    targets = []

    def replaced(found: re.Match[str]) -> str:
        if not found["path"]:
            return found[0]
        target = posixpath.normpath(posixpath.join(posixpath.dirname(source), found["path"]))
        if target.startswith(".."):
            return found[0]
        if (root / target / INDEX).is_file():
            target = posixpath.normpath(f"{target}/{INDEX}")
        targets.append(target)
        return f"]({posixpath.relpath(uri_of(target), posixpath.dirname(place) or '.')}{found['anchor'] or ''})"

    directory = posixpath.dirname(source)
    place = uri_of(source if (root / source).is_file() else directory)
    return _CODE_OR_LINK.sub(replaced, text), targets


def shown(target: str, root: Path) -> str | bytes:
    """The content for a path: a page or image as it is, a directory as a list, and any other file as code."""
    path = root / target
    if path.suffix in IMAGES:
        return path.read_bytes()
    head = f"---\nsearch:\n  exclude: true\n---\n# `{target}`\n\n"
    if path.is_dir():
        names = sorted(one.name for one in path.iterdir() if not one.name.startswith((".", "__pycache__")))
        return head + "".join(f"- [`{name}`]({name})\n" for name in names)
    text = path.read_text(encoding="utf-8")
    if path.suffix == ".md":
        return text
    lexer = find_lexer_class_for_filename(path.name)
    language = lexer.aliases[0] if lexer else "sh" if text.startswith("#!/bin/") else "text"
    return f"{head}``````{language}\n{text.rstrip()}\n``````\n"


# ---- GitHub's Markdown ----------------------------------------------------------------------------------------------


def github_anchors() -> Callable[[str, str], str]:
    """A function that makes the anchors of one page. A repeated heading gets the suffix -1, then -2."""
    seen: Counter[str] = Counter()

    def anchor(heading: str, _separator: str) -> str:
        name = re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-")
        seen[name] += 1
        return name if seen[name] == 1 else f"{name}-{seen[name] - 1}"

    return anchor


def for_python_markdown(text: str) -> str:
    """The text with the layout that Python-Markdown needs.

    It needs four spaces for the content of a list item, an empty line before a list and after an item with several
    blocks, and no backslash before a bar in code.
    """
    lines = text.split("\n")
    indents = [0] * len(lines)
    needs_gap = set()
    for token in MarkdownIt().enable("table").disable("inline").parse(text):
        first, end = token.map or (0, 0)
        if token.type == "list_item_open":
            for number in range(first + 1, end):
                indents[number] += max(0, 3 - len(token.info + token.markup))
            if not all(line.strip() for line in lines[first : end - 1]):
                needs_gap |= {first, end}
        elif token.type in ("bullet_list_open", "ordered_list_open", "table_open") and token.level == 0:
            needs_gap.add(first)
        elif token.type == "tr_open":
            lines[first] = re.sub(r"`[^`]+`", lambda code: code[0].replace("\\|", "|"), lines[first])
    return "\n".join("\n" * (number in needs_gap) + " " * indents[number] + line for number, line in enumerate(lines))
