"""What all generated blocks of the manual share. A block is a function from the results to Markdown."""

import re
import textwrap
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec

from ops.bench.comparison.results import ratio
from ops.bench.comparison.rounds import Sample
from ops.bench.published.run import Report, Run

Block = Callable[[Run], str]

WIDTH: Final = 120
ROUND_LENGTH: Final = " of {} s"


def number(value: float, digits: int = 3) -> str:
    """A result with three significant digits: further digits would be noise."""
    value = round(value, 9)  # the last bits of a `sum` differ between versions of Python
    rounded = float(f"{value:.{digits}g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 100 else f"{rounded:g}"


def table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """A Markdown table."""
    head, *body = (f"| {' | '.join(map(str, row))} |" for row in (header, *rows))
    return "\n".join([head, "|---" * len(header) + "|", *body])


def paragraph(text: str) -> str:
    """Text in lines of the usual width."""
    return textwrap.fill(text, WIDTH, break_long_words=False, break_on_hyphens=False)


def rate(report: Report, case: str, system: str) -> str:
    """The calls per second in a comparison, and for NoKV the ratio to the other system if there is one."""
    per_s = number(report["medians"][case][system]["per_s"])
    ratios = report["ratios"][case].get(system) if system in ("nokv", "compiled") else None
    return f"{per_s} ({ratios['rate']:.2f})" if ratios else per_s


def rate_ratio(report: Report, case: str, system: str, other: str) -> str:
    """The ratio of the throughput of any two systems of a comparison: the median over the rounds."""
    samples = msgspec.convert(report["samples"][case], dict[str, list[Sample]])
    return f"{ratio(samples[system], samples[other], lambda sample: sample.per_s):.2f}"


def failures(report: Report) -> str:
    """The other system of a comparison, and the number of failed calls."""
    errors = sum(median["errors"] for of_case in report["medians"].values() for median in of_case.values())
    return paragraph(f"Compared with {report['about']}. Failed calls and wrong answers in all cases: {errors:,}.")


def rounds(report: Report) -> str:
    """The number and the length of the rounds of a comparison."""
    return f"{report['rounds']} rounds of {report['seconds']:g} s"


def of_parts(names: Sequence[str], show: Callable[..., str]) -> Block:
    """The block that `show` makes of the reports of some parts."""
    return lambda run: show(*(run.part(name).report for name in names))


def of_part(name: str, show: Callable[[Report], str], length: str = ROUND_LENGTH) -> Block:
    """The block that shows the report of one part, above its rounds and its program."""
    return with_source(name, of_parts([name], show), length)


def with_source(name: str, block: Block, length: str = ROUND_LENGTH) -> Block:
    """A block, and below it the rounds and the program of a part. `length` formats the program's `--seconds`.

    The other arguments name cases by codes for developers, so only the file of the results has them.
    """

    def extended(run: Run) -> str:
        part = run.part(name)
        source = "one round" if part.rounds == 1 else f"{part.rounds} rounds"
        if seconds := re.search(r" --seconds (\S+)", part.command):
            source += length.format(seconds[1])
        return f"{block(run)}\n\nMeasured in {source} by `{part.command.partition(' --')[0]}`."

    return extended
