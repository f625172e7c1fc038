"""The syntax of durations and sizes."""

import pytest

from nokv.settings.units import UnitError, duration_text, parse_duration, parse_size, size_text

SECONDS = {
    "2.5": 2.5,
    "1e3": 1000,
    "1_000": 1000,
    ".5s": 0.5,
    "200ms": 0.2,
    " 90 s ": 90,
    "10m": 600,
    "10min": 600,
    "2h14m": 8040,
    "1m05s": 65,
    "12H": 43_200,
    "7d": 604_800,
    "2 weeks": 1_209_600,
    "-1m30s": -90,
}
BYTES = {
    "4096": 4096,
    "1e6": 10**6,
    "7B": 7,
    "64k": 64 << 10,
    "512M": 512 << 20,
    "512Mi": 512 << 20,
    "1.5 GiB": 3 << 29,
    "1T": 1 << 40,
    "5kB": 5000,
    "5KB": 5000,
    "1.1GB": 1_100_000_000,
    "0.1K": 102,
}


def test_every_spelling_has_its_value() -> None:
    assert {text: parse_duration(text) for text in SECONDS} == SECONDS
    assert {text: parse_size(text) for text in BYTES} == BYTES


def test_a_duration_is_exact_in_the_unit_of_its_setting() -> None:
    assert [repr(parse_duration(text, "ms")) for text in ("1.1s", "60", "0.5ms")] == ["1100", "60", "0.5"]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("1M", "minutes or months"),
        ("1y", "in days"),
        ("1,5s", "comma"),
        ("1h30", "without a unit"),
        ("1.000.000", "without a unit"),
        ("1s1h", "larger unit"),
        ("5MiB", "unknown unit"),
        ("nan", "not a duration"),
        ("1:30", "not a duration"),
        ("", "not a duration"),
    ],
)
def test_an_unclear_duration_is_refused_with_the_cause(text: str, cause: str) -> None:
    with pytest.raises(UnitError, match=cause):
        parse_duration(text)


def test_a_plain_number_is_refused_where_a_unit_is_needed() -> None:
    with pytest.raises(UnitError, match="without a unit"):
        parse_duration("7", needs_unit=True)


@pytest.mark.parametrize(
    ("text", "cause"),
    [("100Mb", "write 100MB"), ("1.5", "as in 1.5M"), ("10min", "unknown unit"), ("1 000", "several"), ("M", "not a")],
)
def test_an_unclear_size_is_refused_with_the_cause(text: str, cause: str) -> None:
    with pytest.raises(UnitError, match=cause):
        parse_size(text)


def test_the_texts_of_messages_are_valid_input() -> None:
    for ms in (0, 60, 1500, 600_000, 7_200_000, 604_800_000):
        assert parse_duration(duration_text(ms), "ms") == ms
    for size_bytes in (0, 512, 1536, 256 << 20, 1 << 40):
        assert parse_size(size_text(size_bytes)) == size_bytes
