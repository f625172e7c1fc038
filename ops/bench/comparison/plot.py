"""Draws the CPU time of a request in each case as SVG: one bar for each system, divided by kind of process."""

from collections.abc import Iterator, Sequence
from typing import Final
from xml.sax.saxutils import escape

from ops.bench.comparison.cases import Case
from ops.bench.comparison.results import cpu_us, median
from ops.bench.comparison.rounds import Sample, Samples

COLOURS: Final = {
    "client": "#4e79a7",
    "router": "#f28e2b",
    "worker": "#59a14f",
    "manifest": "#e15759",
    "supervisor": "#9c755f",
    "etcd": "#bab0ac",
}
WIDTH: Final = 960
BARS_FROM: Final = 220
BARS_WIDTH: Final = 560
LINE: Final = 18
TOP: Final = 70


def plot(cases: Sequence[Case], samples: Samples, title: str) -> str:
    """The SVG document."""
    medians = {case.name: {name: median(found) for name, found in samples[case.name].items()} for case in cases}
    longest = max(cpu_us(sample) for of_case in medians.values() for sample in of_case.values()) or 1.0
    parts = [text(10, 20, f"CPU time of a request in microseconds, and requests per second. {title}")]
    parts += legend({kind for of_case in medians.values() for sample in of_case.values() for kind in sample.cpu_us})
    top = TOP
    for case, of_case in medians.items():
        parts.append(text(10, top + 13, case, "bold"))
        for name, sample in of_case.items():
            parts.append(text(BARS_FROM - 8, top + 13, name, anchor="end"))
            parts += bar(sample, top, BARS_WIDTH / longest)
            top += LINE
        top += LINE // 2
    size = f'width="{WIDTH}" height="{top}" viewBox="0 0 {WIDTH} {top}"'
    style = 'font-family="sans-serif" font-size="12"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} {style}>\n<rect width="100%" height="100%" fill="white"/>'
    return "\n".join([head, *parts, "</svg>\n"])


def legend(kinds: set[str]) -> Iterator[str]:
    """The colours of the kinds of processes."""
    for at, kind in enumerate(kind for kind in COLOURS if kind in kinds):
        left = BARS_FROM + at * 100
        yield rectangle(left, 35, 12, COLOURS[kind], kind)
        yield text(left + 18, 48, kind)


def bar(sample: Sample, top: float, scale: float) -> Iterator[str]:
    """The bar of one system in one case, with its results behind it."""
    left = float(BARS_FROM)
    for kind, colour in COLOURS.items():
        if value := sample.cpu_us.get(kind, 0.0):
            yield rectangle(left, top, value * scale, colour, f"{kind}: {value:.1f} us")
            left += value * scale
    yield text(left + 6, top + 13, f"{cpu_us(sample):,.0f} us, {sample.per_s:,.0f}/s")


def rectangle(left: float, top: float, width: float, colour: str, title: str) -> str:
    """A part of a bar. Viewers show `title` under the pointer."""
    place = f'x="{left:.1f}" y="{top:.1f}" width="{width:.1f}" height="{LINE - 4}"'
    return f'<rect {place} fill="{colour}"><title>{escape(title)}</title></rect>'


def text(left: float, baseline: float, content: str, weight: str = "normal", anchor: str = "start") -> str:
    """A line of text."""
    place = f'x="{left:.1f}" y="{baseline:.1f}" font-weight="{weight}" text-anchor="{anchor}"'
    return f"<text {place}>{escape(content)}</text>"
