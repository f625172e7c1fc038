"""All links of the documentation work, and the index lists every page."""

import re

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


def test_the_readme_has_at_most_120_lines() -> None:
    assert len(read("README.md").splitlines()) <= 120
