"""What all generated blocks of the manual share. A block is a function from the results to Markdown."""

import shlex
import textwrap
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from ops.bench.published.run import Report, Run

Block = Callable[[Run], str]

WIDTH: Final = 120


def number(value: float, digits: int = 3) -> str:
    """A result with three significant digits: further digits would be noise."""
    rounded = float(f"{value:.{digits}g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 100 else f"{rounded:g}"


def table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """A Markdown table."""
    head, *body = (f"| {' | '.join(map(str, row))} |" for row in (header, *rows))
    return "\n".join([head, "|---" * len(header) + "|", *body])


def paragraph(text: str) -> str:
    """Text in lines of the usual width."""
    return textwrap.fill(text, WIDTH, break_long_words=False, break_on_hyphens=False)


def of_parts(names: Sequence[str], show: Callable[..., str]) -> Block:
    """The block that `show` makes of the reports of some parts."""

    def block(run: Run) -> str:
        if missing := [name for name in names if name not in run.parts]:
            return f"The results do not include the part `{missing[0]}`."
        return show(*(run.parts[name].report for name in names))

    return block


def of_part(name: str, show: Callable[[Report], str]) -> Block:
    """The block that shows the report of one part, below the command of the part."""

    def block(run: Run) -> str:
        text = of_parts([name], show)(run)
        return f"{_shell(run.parts[name].command)}\n\n{text}" if name in run.parts else text

    return block


def _shell(command: str) -> str:
    lines = textwrap.wrap(shlex.join(shlex.split(command)), WIDTH - 6, break_long_words=False, break_on_hyphens=False)
    return "```sh\n" + " \\\n    ".join(lines) + "\n```"
