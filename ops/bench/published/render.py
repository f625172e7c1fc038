"""`python -m ops.bench.published.render`: writes the results in docs/performance.json into the manual.

The program replaces the text between `<!-- results: NAME -->` and `<!-- end -->` with the block of that name.
"""

import argparse
import re
from typing import Final

from ops.bench.published import operation, sizing, tables
from ops.bench.published.run import RESULTS, ROOT, Run, load

BLOCKS: Final = tables.BLOCKS | operation.BLOCKS | sizing.BLOCKS
PAGES: Final = (ROOT / "README.md", ROOT / "docs" / "performance.md", ROOT / "docs" / "operate" / "sizing.md")
MARKED: Final = re.compile(r"^<!-- results: (\S+) -->\n.*?^<!-- end -->$", re.DOTALL | re.MULTILINE)


def rendered(page: str, run: Run) -> str:
    """The text of a page with the results of `run` between its markers."""
    return MARKED.sub(lambda found: f"<!-- results: {found[1]} -->\n\n{BLOCKS[found[1]](run)}\n\n<!-- end -->", page)


def main() -> None:
    """Run the command."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    run = load(RESULTS)
    for page in PAGES:
        page.write_text(rendered(page.read_text(encoding="utf-8"), run), encoding="utf-8")


if __name__ == "__main__":
    main()
