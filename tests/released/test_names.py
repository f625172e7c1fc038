"""The package still has the public names of the last release, and the check notices a loss."""

from pathlib import Path

import pytest

import nokv
from nokv.cli.data import data
from tests.released.names.checking import broken

pytestmark = pytest.mark.pure_python  # compiled functions have no signatures

LINES = (Path(__file__).with_name("names") / "public.txt").read_text(encoding="utf-8").splitlines()


def about(text: str) -> list[str]:
    """The released lines that begin with a text."""
    return [line for line in LINES if line.startswith(text)]


def test_every_released_name_still_exists_and_accepts_its_calls() -> None:
    assert broken(LINES) == []


def test_a_removed_method_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(nokv.Table, "drop_index")
    (line,) = about("python nokv.Table.drop_index(")
    assert broken(about("python nokv.Table.")) == [f"{line}: is missing"]


def test_a_removed_option_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    put = data.commands["put"]
    monkeypatch.setattr(put, "params", [one for one in put.params if one.name != "ttl"])
    assert broken(about("command nokv put")) == ["command nokv put --ttl VALUE: is missing"]


@pytest.mark.parametrize(
    "line",
    [
        "python nokv.Gone",
        "python nokv.gone.Address.host_port",
        "python nokv.recipes.Job.gone",
        "subclass nokv.UsageError nokv.TransientError",
        "setting raft.gone",
        "metric nokv_gone gauge",
        "http /gone",
    ],
)
def test_a_line_that_does_not_hold_is_reported(line: str) -> None:
    assert len(broken([line])) == 1


@pytest.mark.parametrize(
    ("method", "fault"),
    [
        (lambda self, key, default=None, *, at=None: None, None),
        (lambda self, key, default=None, at=None, new=None: None, None),
        (lambda self, name, default=None, *, at=None: None, "the parameter key is missing"),
        (lambda self, key, /, default=None, *, at=None: None, "the parameter key is missing"),
        (lambda self, key, default=None: None, "the parameter at is missing"),
        (lambda self, key, at=None, default=None: None, "the parameter default has moved"),
        (lambda self, key, *, default=None, at=None: None, "the parameter default has moved"),
        (lambda self, key, default, *, at=None: None, "the parameter default is now required"),
        (lambda self, key, default=None, *, at=None, new: None, "the parameter new is now required"),
        (property(), "cannot be called"),
    ],
)
def test_a_signature_may_only_accept_more_calls(
    monkeypatch: pytest.MonkeyPatch, method: object, fault: str | None
) -> None:
    line = "python nokv.Table.get(key, default=..., *, at=...)"
    monkeypatch.setattr(nokv.Table, "get", method)
    assert broken([line]) == ([f"{line}: {fault}"] if fault else [])
