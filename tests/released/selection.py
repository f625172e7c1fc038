"""Gives each test of a release its verdict: it runs, it repeats a test of a newer release, or it is excluded."""

import tomllib
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from tests.released.sources import Sources, Statement


class Exclusion(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An entry of excluded.toml."""

    kind: Literal["internals", "wrong result"]
    reason: str
    tests: list[str]
    releases: list[str] = []

    def covers(self, release: str, test: str) -> bool:
        return release in (self.releases or [release]) and any(fnmatchcase(test, f"*{one}") for one in self.tests)


class Amendment(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An entry of amended.toml."""

    reason: str
    changes: list[tuple[str, str, str, str]]
    """Releases, a file, a text in it, and the replacement."""

    def apply(self, release: str, root: Path) -> list[str]:
        """Change the files of a release. Returns a line for each change."""
        lines = []
        for releases, file, old, new in self.changes:
            if release in releases.split():
                text = (root / file).read_text()
                assert old in text, f"amended.toml: {file} of {release} does not contain {old!r}"
                (root / file).write_text(text.replace(old, new))
                lines.append(f"{release}\t{file}\tamended\t{self.reason}: {old!r} is now {new!r}")
        return lines


class Verdict(NamedTuple):
    """What happens to a test function."""

    test: str
    kind: Literal["runs", "repeated", "internals", "wrong result"]
    reason: str = ""
    statements: Sequence[Statement] = ()
    """The code that a test needs if it runs."""


def read_exclusions() -> list[Exclusion]:
    """The entries of excluded.toml."""
    entries = tomllib.loads(Path(__file__).with_name("excluded.toml").read_text())["excluded"]
    return msgspec.convert(entries, list[Exclusion])


def read_amendments() -> list[Amendment]:
    """The entries of amended.toml."""
    entries = tomllib.loads(Path(__file__).with_name("amended.toml").read_text())["amended"]
    return msgspec.convert(entries, list[Amendment])


class Selection:
    """Judges the tests whose names contain one of `words`, or all tests, one release after the other."""

    def __init__(self, exclusions: Sequence[Exclusion], words: Sequence[str] = ()) -> None:
        self._exclusions = exclusions
        self._words = words or [""]
        self._chosen: dict[frozenset[str], str] = {}

    def verdicts(self, release: str, sources: Sources) -> Iterator[Verdict]:
        """The verdict of each test."""
        for name, test in sources.tests():
            if not any(word in name for word in self._words):
                continue
            if listed := next((one for one in self._exclusions if one.covers(release, name)), None):
                yield Verdict(name, listed.kind, listed.reason)
                continue
            statements, internal = sources.needs(test)
            if internal:
                yield Verdict(name, "internals", f"uses {internal}")
            elif (fingerprint := sources.fingerprint(statements)) in self._chosen:
                yield Verdict(name, "repeated", f"has the code of {self._chosen[fingerprint]}")
            else:
                self._chosen[fingerprint] = f"{release} {name}"
                yield Verdict(name, "runs", statements=statements)
