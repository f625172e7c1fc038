"""Fault sites: the table agrees with the source, and an armed fault occurs once."""

import re
from pathlib import Path

import pytest

import nokv
from nokv.runtime.fault_sites import SITES, Countdown, Fault, arm, parse, site

SOURCE = Path(nokv.__file__).parent
PASSED = re.compile(r'\bsite\("([^"]+)"\)')


@pytest.mark.slow
def test_the_table_lists_exactly_the_fault_sites_of_the_source() -> None:
    found = {
        name for path in walk(SOURCE) if path.name != "fault_sites.py" for name in PASSED.findall(path.read_text())
    }
    assert found == set(SITES)


def walk(folder: Path) -> list[Path]:
    """All Python files below a folder."""
    found = []
    for entry in folder.iterdir():
        if entry.is_dir():
            found += walk(entry)
        elif entry.suffix == ".py":
            found.append(entry)
    return found


@pytest.fixture
def passed() -> list[str]:
    return []


def test_a_fault_site_has_no_effect_unless_a_fault_is_armed(passed: list[str]) -> None:
    site("wal.flush")
    arm(passed.append)
    try:
        site("wal.flush")
        with pytest.raises(AssertionError, match=r"no fault site named wal\.flash"):
            site("wal.flash")
    finally:
        arm(None)
    site("wal.flush")
    assert passed == ["wal.flush"]


def test_a_fault_occurs_once_when_its_site_is_passed_the_given_number_of_times() -> None:
    done: list[Fault] = []
    order = parse("wal.synced:2:kill")
    hook = Countdown(order, done.append)
    for name in ("wal.synced", "wal.flush", "wal.synced", "wal.synced", "wal.synced"):
        hook(name)
        assert len(done) <= 1
    assert done == [order] == [Fault("wal.synced", 2)]
    assert parse("split.apply:1:stall=500") == Fault("split.apply", 1, 500)


UNREADABLE = """
wal.synced  wal.synced:1  wal.synced:0:kill  wal.synced:-1:kill  wal.synced:x:kill  nothing:1:kill  wal.synced:1:die
wal.synced:1:stall  wal.synced:1:stall=  wal.synced:1:stall=0  wal.synced:1:kill=3  :1:kill
"""


@pytest.mark.parametrize("text", ["", *UNREADABLE.split()])
def test_malformed_faults_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"fault site|is neither"):
        parse(text)
