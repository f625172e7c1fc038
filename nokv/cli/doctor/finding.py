"""The result of a check: one line with a level, and commands that help."""

from enum import Enum

from msgspec import Struct


class Level(Enum):
    """Severity of a finding."""

    OK = "ok"
    WARN = "warn"
    FAIL = "fail"
    UNKNOWN = "unknown"


class Finding(Struct, frozen=True):
    """One result. `check` is a stable name for scripts. `fix` has commands or configuration lines for the operator to
    review."""

    level: Level
    check: str
    text: str
    fix: tuple[str, ...] = ()


def ok(check: str, text: str, *advice: str) -> Finding:
    """A finding that says that nothing is wrong. `advice` may still help some users."""
    return Finding(Level.OK, check, text, advice)


def warn(check: str, text: str, *fix: str) -> Finding:
    """A finding about something that works, but slower or less safely than it should."""
    return Finding(Level.WARN, check, text, fix)


def fail(check: str, text: str, *fix: str) -> Finding:
    """A finding about something that is broken or about to break."""
    return Finding(Level.FAIL, check, text, fix)


def unknown(check: str, text: str) -> Finding:
    """A finding that says that something could not be checked."""
    return Finding(Level.UNKNOWN, check, text)


def worst(findings: list[Finding]) -> Level:
    """FAIL if there is such a finding, else WARN, else OK. UNKNOWN does not count."""
    levels = {finding.level for finding in findings}
    return next((level for level in (Level.FAIL, Level.WARN) if level in levels), Level.OK)
