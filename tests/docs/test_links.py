"""All links of the documentation work, and the index lists every page under a title of its own."""

import re
from collections import Counter

import pytest

from tests.docs.pages import NAMES, ROOT, anchors, prose, read


@pytest.mark.parametrize("name", NAMES)
def test_links_and_anchors_exist(name: str) -> None:
    folder = (ROOT / name).parent
    for target, anchor in re.findall(r"\]\((?!https?:)([^)#]*)(?:#([^)]*))?\)", prose(name)):
        path = (folder / target).resolve() if target else ROOT / name
        assert path.exists(), f"{name}: {target}"
        assert not anchor or anchor in anchors(str(path.relative_to(ROOT))), f"{name}: {target}#{anchor}"


def test_the_index_lists_every_page() -> None:
    linked = {f"docs/{target}" for target in re.findall(r"\]\((\w[^)#]*\.md)\)", read("docs/README.md"))}
    assert linked == {name for name in NAMES if name.startswith("docs/")} - {"docs/README.md"}


def test_no_two_pages_have_the_same_title() -> None:
    titles = Counter(re.findall(r"^# (.+)$", prose(name), re.MULTILINE)[0] for name in NAMES)
    assert [title for title, count in titles.items() if count > 1] == []


def test_the_index_gives_no_two_pages_the_same_name() -> None:
    """The site uses these names in its navigation and for the browser's tabs."""
    links = set(re.findall(r"\[([^\]]+)\]\(([^)#]+\.md)\)", prose("docs/README.md")))
    names = Counter(name for name, _target in links)
    assert [name for name, count in names.items() if count > 1] == []


def test_the_readme_has_at_most_120_lines() -> None:
    assert len(read("README.md").splitlines()) <= 120
