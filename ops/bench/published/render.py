"""`python -m ops.bench.published.render`: writes the results in docs/performance.json into the manual.

The program replaces the text between `<!-- results: NAME -->` and `<!-- end -->` with the block of that name, and
draws the charts. It refuses results that are incomplete, of different commits, of a commit that the branch does not
contain, of a loaded machine, or have too few rounds.
"""

import argparse
import re
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from ops.bench.published import application, compiled, large_tables, regions, sizing, tables, workers
from ops.bench.published.conditions import is_in_history
from ops.bench.published.run import RESULTS, ROOT, Run, UnrecordedError, load, save

BLOCKS: Final = (
    application.BLOCKS
    | compiled.BLOCKS
    | large_tables.BLOCKS
    | regions.BLOCKS
    | tables.BLOCKS
    | sizing.BLOCKS
    | workers.BLOCKS
)
PAGES: Final = (ROOT / "README.md", ROOT / "docs" / "performance.md", ROOT / "docs" / "operate" / "sizing.md")
MARKED: Final = re.compile(r"^<!-- results: (\S+) -->\n.*?^<!-- end -->$", re.DOTALL | re.MULTILINE)


def rendered(page: str, run: Run) -> str:
    """The text of a page with the results of `run` between its markers. A block that needs an unrecorded part keeps
    its text."""

    def block(found: re.Match[str]) -> str:
        try:
            return f"<!-- results: {found[1]} -->\n\n{BLOCKS[found[1]](run)}\n\n<!-- end -->"
        except UnrecordedError:
            return found[0]

    return MARKED.sub(block, page)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--input", type=Path, help="default: docs/performance.json")
    parser.add_argument(
        "--proven-size", type=Path, metavar="FILE", help="first add this part from the results of another machine"
    )
    options = parser.parse_args(arguments)
    path = options.input or RESULTS
    run = load(path)
    if options.proven_size:
        other = load(options.proven_size)
        if "proven-size" not in other.parts:
            parser.error(f"{options.proven_size} has no part proven-size")
        run = run.with_proven_size(other)

    lost = [f"this branch does not contain the commit {one}" for one in run.commits if not is_in_history(one)]
    if faults := run.faults() + lost:
        parser.error(f"the results must be measured again: {'; '.join(faults)}")
    if find_spec("matplotlib") is None:
        parser.error(workers.NO_MATPLOTLIB)

    if options.proven_size:
        save(run, path)
    texts = {page: rendered(page.read_text(encoding="utf-8"), run) for page in PAGES}
    for page, text in texts.items():
        page.write_text(text, encoding="utf-8")
    workers.draw_chart(run, workers.CHART)
    if "schedulers" in run.parts:
        workers.draw_growth(run, workers.GROWTH_CHART)
    if "changing-nodes" in run.parts:
        workers.draw_changing_nodes(run, workers.NODES_CHART)


if __name__ == "__main__":
    main()
