"""The API reference is complete: a public name without a page or a docstring is refused."""

import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

import nokv
from ops.docs.api import sources
from ops.docs.api.pages import UndocumentedError, api_pages
from tests.docs.pages import NAMES, ROOT, anchors, prose, read

API = [name for name in NAMES if name.startswith("docs/reference/api/")]


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A copy of the package's sources, from which the reference is made."""
    shutil.copytree(ROOT / "nokv", tmp_path / "nokv", ignore=shutil.ignore_patterns("__pycache__"))
    monkeypatch.setattr(sources, "ROOT", tmp_path)
    sources.module.cache_clear()
    yield tmp_path / "nokv"
    sources.module.cache_clear()


def test_a_new_name_without_a_page_or_a_docstring_is_refused(package: Path) -> None:
    with (package / "otel.py").open("a") as file:
        file.write("\n\ndef sample() -> None:\n    'Has a docstring, but no page.'\n")
    codecs = package / "client/spaces/codecs.py"
    added = r"\g<0>    level: int = 0\n\n    def compress(self) -> None: ...\n"
    codecs.write_text(re.sub(r'class Raw:\n +""".*"""\n', added, codecs.read_text()))

    with pytest.raises(UndocumentedError) as refusal:
        api_pages()

    assert str(refusal.value).splitlines() == [
        "nokv.otel.sample is on no page: add it to ops/docs/api/contents.py",
        "nokv.client.spaces.codecs.Raw.level has no docstring, and the docstring of its class does not name it",
        "nokv.client.spaces.codecs.Raw.compress has no docstring",
    ]


def test_every_name_of_the_package_has_a_heading() -> None:
    headings = set(re.findall(r"^## (?:class )?(\w+)$", "".join(map(read, API)), re.MULTILINE))
    assert set(dir(nokv)) - headings == {"__version__"}


@pytest.mark.parametrize("name", API)
def test_no_two_headings_of_a_page_have_the_same_anchor(name: str) -> None:
    assert len(anchors(name)) == len(re.findall(r"^#+ ", prose(name), re.MULTILINE))
