"""Scripts that show each step of a Raft scenario with its expected output. If the behaviour changes, the change appears
as a diff that can be reviewed.

The scripts in `golden` belong to this repository. The published scripts of etcd/raft run too if they are in a directory
next to the repository (see CONTRIBUTING.md). Some tests check the program that runs the scripts
(`tests/server/raft/conformance`).
"""

import sys
from pathlib import Path

import pytest

from tests.server.raft.conformance.__main__ import area_of, differences, main, run_script, scripts_below
from tests.server.raft.conformance.script import ScriptCrashed, ScriptError, parse, rewritten, run

GOLDEN = Path(__file__).parent / "golden"
PUBLISHED = Path(__file__).parents[4] / "shared" / "raft-testdata"

OWN_SCRIPTS = scripts_below(GOLDEN)
PUBLISHED_SCRIPTS = scripts_below(PUBLISHED)
NOT_AT_HAND = pytest.mark.skipif(
    not PUBLISHED.is_dir(), reason=f'there is no {PUBLISHED}; see "Cases of etcd/raft" in CONTRIBUTING.md'
)

VOTES = """\
# Two of three.
vote cfg=(1,2,3) votes=(y,y,_)
----
VoteWon

vote cfg=(1,2,3) votes=(n,n,_)
----
VoteLost
"""


def name_of(path: Path) -> str:
    """Folder and name of a script."""
    return f"{path.parent.name}/{path.stem}"


def write(folder: Path, text: str, *, area: str = "quorum", name: str = "script") -> Path:
    """Write a script into the folder of its area."""
    path = folder / area / f"{name}.txt"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")
    return path


def call(monkeypatch: pytest.MonkeyPatch, *arguments: str | Path) -> int:
    """Run the command line. Returns its exit status."""
    monkeypatch.setattr(sys, "argv", ["conformance", *map(str, arguments)])
    return main()


# ---- scripts ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("path", OWN_SCRIPTS, ids=name_of)
def test_own_scripts_give_the_reviewed_output(path: Path) -> None:
    assert differences(run_script(path)) == ""


@NOT_AT_HAND
@pytest.mark.parametrize("path", PUBLISHED_SCRIPTS or [PUBLISHED], ids=name_of)
def test_published_scripts_give_the_output_of_etcd_raft(path: Path) -> None:
    assert differences(run_script(path)) == ""


@NOT_AT_HAND
def test_published_scripts_cover_every_area() -> None:
    """If the folder of published scripts exists, it has scripts of all three areas."""
    assert {path.parent.name for path in PUBLISHED_SCRIPTS} == {"quorum", "confchange", "interaction"}


@pytest.mark.parametrize("path", OWN_SCRIPTS, ids=name_of)
def test_each_script_begins_with_a_comment_that_says_what_it_shows(path: Path) -> None:
    first = path.read_text(encoding="utf-8").splitlines()[0]
    assert first.startswith("# ") and first.endswith(".") and len(first) <= 130


@pytest.mark.parametrize("path", OWN_SCRIPTS + PUBLISHED_SCRIPTS, ids=name_of)
def test_two_runs_of_a_script_give_the_same_output(path: Path) -> None:
    """Writing the output back into the script changes at most the blank lines at its end."""
    once, twice = rewritten(run_script(path)), rewritten(run_script(path))
    assert once == twice
    assert once.rstrip("\n") == path.read_text(encoding="utf-8").rstrip("\n")


def test_own_scripts_cover_every_area() -> None:
    areas = [path.relative_to(GOLDEN.resolve()).parts[0] for path in OWN_SCRIPTS]
    assert areas.count("quorum") >= 8 and areas.count("confchange") >= 10 and areas.count("interaction") >= 50


# ---- the runner ------------------------------------------------------------------------------------------------------


def test_only_the_summary_is_printed_if_all_scripts_pass(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The summary counts scripts, not the directives in them."""
    write(tmp_path, VOTES, name="one")
    write(tmp_path, VOTES, name="two")
    assert call(monkeypatch, tmp_path) == 0
    assert capsys.readouterr().out == "2 passed, 0 failed\n"


def test_unexpected_output_is_shown_as_a_diff(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The diff names file and line. Directives with the expected output are not printed."""
    write(tmp_path, VOTES, name="right")
    path = write(tmp_path, VOTES.replace("VoteLost", "VotePending"), name="wrong")
    assert call(monkeypatch, tmp_path) == 1
    assert capsys.readouterr().out == (
        f"--- {path}:6 expected\n+++ {path}:6 actual\n@@ -1 +1 @@\n-VotePending\n+VoteLost\n1 passed, 1 failed\n"
    )


def test_a_space_at_the_end_of_a_line_is_a_difference(tmp_path: Path) -> None:
    assert differences(run_script(write(tmp_path, VOTES.replace("VoteLost", "VoteLost ")))) != ""


def test_a_crash_fails_only_the_script_that_caused_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The other scripts still run, and `--rewrite` does not change the script that crashed."""
    crashing = "vote cfg=(1) votes=(perhaps)\n----\nVoteWon\n"
    path = write(tmp_path, crashing, name="crashing")
    write(tmp_path, VOTES, name="right")
    assert call(monkeypatch, tmp_path) == 1
    out = capsys.readouterr().out
    assert f"{path}:1: vote failed\nTraceback" in out
    assert out.splitlines()[-1] == "1 passed, 1 failed"
    assert call(monkeypatch, tmp_path, "--rewrite") == 1
    assert path.read_text(encoding="utf-8") == crashing
    with pytest.raises(ScriptCrashed):
        run_script(path)


def test_a_script_without_a_separator_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    path = write(tmp_path, "vote cfg=(1) votes=(y)\nVoteWon\n")
    assert call(monkeypatch, tmp_path) == 1
    assert capsys.readouterr().out == f"{path}:1: no ---- behind the command\n0 passed, 1 failed\n"


def test_a_folder_without_scripts_is_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    write(tmp_path, VOTES, area="elsewhere")
    assert call(monkeypatch, tmp_path) == 1
    assert capsys.readouterr().out == "0 passed, 0 failed\n"
    with pytest.raises(ScriptError, match="not below"):
        run_script(tmp_path / "elsewhere" / "script.txt")


def test_the_nearest_folder_determines_the_area(tmp_path: Path) -> None:
    """A parent folder may have the name of another area."""
    write(tmp_path, "simple\nv1\n----\nvoters=(1)\n1: StateProbe match=0 next=1\n", area="quorum/confchange")
    (path,) = scripts_below(tmp_path)
    assert differences(run_script(path)) == ""


def test_rewrite_replaces_only_the_expected_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Comments, blank lines and inputs stay as they are."""
    path = write(tmp_path, VOTES.replace("VoteWon\n", "").replace("VoteLost", "nonsense\nmore"))
    assert call(monkeypatch, tmp_path, "--rewrite") == 0
    assert capsys.readouterr().out == "1 passed, 0 failed\n"
    assert path.read_text(encoding="utf-8") == VOTES
    assert call(monkeypatch, tmp_path) == 0


def test_output_with_blank_lines_stands_between_doubled_separators(tmp_path: Path) -> None:
    path = write(tmp_path, "say\n----\n----\none\n\ntwo\n----\n----\n\nsay\n----\n----\none\n\ntwo\n----\n----\n")
    assert [directive.expected for directive in parse(path)] == ["one\n\ntwo\n"] * 2
    results = run(path, lambda _: "one\n\ntwo")
    assert differences(results) == ""
    assert rewritten(results) == path.read_text(encoding="utf-8")


def test_a_key_may_have_any_number_of_values(tmp_path: Path) -> None:
    """Values in parentheses may be separated by blanks, and a command may continue on the next line."""
    path = write(tmp_path, 'do 1 2 a=b c=(1, 2) d=() \\\n  "e"\nin\nput\n----\n')
    (directive,) = parse(path)
    assert directive.command == "do"
    assert directive.arguments == [("1", []), ("2", []), ("a", ["b"]), ("c", ["1", "2"]), ("d", []), ('"e"', [])]
    assert directive.value("a", "") == "b" and directive.value("x", "y") == "y"
    assert directive.input == "in\nput"
    with pytest.raises(ScriptError, match="takes one value"):
        directive.value("c", "")


@pytest.mark.parametrize("area", ["quorum", "confchange", "interaction"])
def test_each_area_has_a_runner_and_each_script_starts_with_new_state(area: str) -> None:
    path = Path("/anywhere") / area / "script.txt"
    assert area_of(path) is not None
    if area != "quorum":
        assert area_of(path) is not area_of(path)
