"""The site of `./run docs` builds, shows the pages as a Git host does, and refuses a broken manual."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

from ops.docs.mkdocs_hooks import github_anchors, navigation
from tests.docs.pages import NAMES, ROOT, read

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("site")]


def build(root: Path, site: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "mkdocs", "build", "--site-dir", str(site)]
    return subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)


def small_manual(root: Path, files: dict[str, str]) -> subprocess.CompletedProcess[str]:
    """Build a repository with the project's configuration, an index that lists guide.md, and these files."""
    shutil.copy(ROOT / "mkdocs.yml", root)
    shutil.copytree(ROOT / "ops/docs", root / "ops/docs")
    index = {"docs/README.md": "# Manual\n\n[Guide](guide.md)\n", "CHANGELOG.md": "# Changes\n", "CONTRIBUTING.md": ""}
    for name, text in (index | files).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return build(root, root / "site")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("site")
    done = build(ROOT, directory)
    assert done.returncode == 0, done.stderr
    return directory


def test_the_site_loads_nothing_from_the_network(site: Path) -> None:
    for page in site.rglob("*.html"):
        assert not re.findall(r'<(?:link|script|img)\b[^>]*="(?:https?:)?//', page.read_text(encoding="utf-8")), page


def test_the_site_has_the_lists_tables_and_code_that_a_git_host_shows(site: Path) -> None:
    def elements(html: str) -> dict[str, int]:
        return {
            tag: len(re.findall(f"<{tag}[ >]", html)) for tag in ("ul", "ol", "li", "td", "pre", "code", "h2", "h3")
        }

    for name in (name for name in NAMES if name.startswith("docs/")):
        page = site / re.sub(r"^docs/|(README)?\.md$", "", name) / "index.html"
        article = page.read_text(encoding="utf-8").partition("<article")[2].partition("</article>")[0]
        assert elements(article) == elements(MarkdownIt().enable("table").render(read(name))), name


@pytest.mark.parametrize(
    ("files", "fault"),
    [
        ({"docs/guide.md": "[a](gone.md)"}, "gone.md"),
        ({"docs/guide.md": "[a](README.md#gone)"}, "#gone"),
        ({"docs/guide.md": "[a](../ops/gone.py)"}, "ops/gone.py"),
        ({"docs/guide.md": "[a](../CHANGELOG.md#gone)"}, "#gone"),
        ({"docs/guide.md": "[a](../CHANGELOG.md)", "CHANGELOG.md": "[b](docs/gone.md)"}, "gone.md"),
        ({"docs/guide.md": "", "docs/unlisted.md": ""}, "unlisted.md"),
    ],
)
def test_a_broken_link_or_an_unlisted_page_fails_the_build(tmp_path: Path, files: dict[str, str], fault: str) -> None:
    done = small_manual(tmp_path, files)
    assert done.returncode != 0
    assert fault in done.stderr


def test_a_linked_directory_and_its_source_files_become_pages(tmp_path: Path) -> None:
    done = small_manual(tmp_path, {"docs/guide.md": "[examples](../examples)", "examples/app.py": "import nokv\n"})
    assert done.returncode == 0, done.stderr
    assert 'href="../repository/examples/"' in (tmp_path / "site/guide/index.html").read_text()
    assert '<span class="kn">import</span>' in (tmp_path / "site/repository/examples/app.py/index.html").read_text()


def test_the_headings_of_the_index_are_the_sections_of_the_navigation() -> None:
    index = "Read [this](b.md) or [A](a.md).\n## One\n[B](b.md) [c](c.md#x)\n### Two\n[C](c.md) [D](../D.md) [b](b.md)"
    inner = {"Two": [{"C": "c.md"}, {"D": "repository/D.md"}]}
    assert navigation(index) == [{"Home": "README.md"}, {"A": "a.md"}, {"One": [{"B": "b.md"}, inner]}]


def test_anchors_are_those_of_github() -> None:
    anchor = github_anchors()
    headings = ["Txn.get_many", "Backup & restore", "Limits", "Limits"]
    assert [anchor(one, "-") for one in headings] == ["txnget_many", "backup--restore", "limits", "limits-1"]
