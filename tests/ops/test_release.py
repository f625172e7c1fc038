"""The steps of a release, and the workflows that run them on a host."""

import runpy
import shutil
import subprocess
from datetime import date
from pathlib import Path

import pytest
import yaml

from ops.release import files, versions
from ops.release.versions import ROOT, ReleaseError

WORKFLOWS = sorted(ROOT.glob(".github/workflows/*.yml"))


def git(root: Path, *arguments: str) -> None:
    identity = "-c", "user.name=test", "-c", "user.email=test@localhost"
    subprocess.run(["git", *identity, *arguments], cwd=root, check=True, capture_output=True)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """A repository with the files that name the version 1.9.0.dev0."""
    for path in (versions.VERSION_FILE, versions.COMMITS_FILE):
        (tmp_path / path).parent.mkdir(parents=True)
    shutil.copy(ROOT / versions.COMMITS_FILE, tmp_path / versions.COMMITS_FILE)
    (tmp_path / versions.VERSION_FILE).write_text('__version__ = "1.9.0.dev0"\n')
    (tmp_path / versions.CHANGELOG).write_text("# Changelog\n\n## Unreleased\n\n- New.\n\n## 1.8.0\n")
    git(tmp_path, "init")
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "-m", "first")
    return tmp_path


def test_a_release_is_dated_and_listed_and_the_next_version_begins(root: Path) -> None:
    assert versions.prepare(root, date(2030, 1, 31)) == "1.9.0"
    git(root, "commit", "-am", "release")
    git(root, "tag", "-am", "release", "v1.9.0")
    commit = versions.clean_commit(root)
    git(root, "commit", "--allow-empty", "-m", "later")

    assert versions.begin_next(root, versions.released_commit(root)) == versions.version_in(root) == "1.10.0.dev0"

    listed = runpy.run_path(str(root / versions.COMMITS_FILE))
    assert listed["RELEASES"]["1.9"] == listed["LAST_RELEASE"] == commit
    assert "\n## Unreleased\n\n## 1.9.0 (2030-01-31)\n\n- New.\n" in (root / versions.CHANGELOG).read_text()
    git(root, "commit", "-am", "next")
    with pytest.raises(ReleaseError, match="no entry"):
        versions.prepare(root, date(2030, 2, 1))


def test_steps_in_the_wrong_order_are_refused(root: Path) -> None:
    with pytest.raises(ReleaseError, match="not prepared"):
        versions.check_tag(root, "v1.9.0")
    versions.prepare(root, date(2030, 1, 31))

    for step, cause in [
        (lambda: versions.prepare(root, date(2030, 1, 31)), "prepared already"),
        (lambda: versions.clean_commit(root), "has changes"),
        (lambda: versions.check_tag(root, "v1.9"), "name the tag v1.9.0"),
        (lambda: versions.released_commit(root), "no tag v1.9.0"),
        (lambda: files.build(root, []), "not empty"),
    ]:
        with pytest.raises(ReleaseError, match=cause):
            step()


def test_a_tag_that_was_set_before_the_commit_of_the_version_is_refused(root: Path) -> None:
    versions.prepare(root, date(2030, 1, 31))
    git(root, "tag", "v1.9.0")
    git(root, "commit", "-am", "release")

    with pytest.raises(ReleaseError, match="has another version"):
        versions.released_commit(root)


def test_an_existing_tag_is_built_only_from_its_own_commit(root: Path) -> None:
    versions.prepare(root, date(2030, 1, 31))
    git(root, "commit", "-am", "release")
    git(root, "tag", "-am", "release", "v1.9.0")
    versions.check_tag(root, "v1.9.0")

    git(root, "commit", "--allow-empty", "-m", "late fix")

    with pytest.raises(ReleaseError, match="is on another commit"):
        versions.check_tag(root, "v1.9.0")


def test_a_checkout_with_changes_is_not_prepared(root: Path) -> None:
    (root / versions.COMMITS_FILE).write_text("untested")

    with pytest.raises(ReleaseError, match="has changes"):
        versions.prepare(root, date(2030, 1, 31))

    assert versions.version_in(root) == "1.9.0.dev0"


def test_a_step_after_the_last_one_says_that_the_next_version_has_begun(root: Path) -> None:
    versions.prepare(root, date(2030, 1, 31))
    versions.begin_next(root, "commit")

    with pytest.raises(ReleaseError, match="has begun already"):
        versions.released_commit(root)
    with pytest.raises(ReleaseError, match="has begun already"):
        versions.check_tag(root, "v1.9.0")


@pytest.mark.soak
@pytest.mark.timeout(1200)
@pytest.mark.skipif(not shutil.which("dpkg-deb") or not (ROOT / ".git").exists(), reason="needs dpkg-deb and a clone")
def test_all_files_of_a_release_are_built_and_work(tmp_path: Path) -> None:
    built = files.build(tmp_path, [])

    assert sorted(path.suffix for path in built) == ["", ".deb", ".gz", ".whl", ".whl"]
    assert len((tmp_path / "downloads/SHA256SUMS").read_text().splitlines()) == 4


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("actionlint") or not WORKFLOWS, reason="needs actionlint and a clone")
def test_the_workflows_pass_actionlint() -> None:
    done = subprocess.run(["actionlint", *WORKFLOWS], cwd=ROOT, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("workflow", WORKFLOWS, ids=lambda path: path.name)
def test_a_workflow_only_calls_programs_that_also_run_without_a_host(workflow: Path) -> None:
    usage = subprocess.run([ROOT / "run", "--help"], capture_output=True, text=True, check=True).stdout
    steps = [step for job in yaml.safe_load(workflow.read_text())["jobs"].values() for step in job.get("steps", ())]

    for step in steps:
        if "run" in step and not step.get("name", "").startswith(("Set up", "Upload")):
            program, argument, *_rest = *step["run"].split(), ""
            assert (
                program == ".ci/run"
                or (program == "./run" and f"\n  {argument} " in usage)
                or (program == "python" and argument.startswith("ops/") and (ROOT / argument).is_file())
            ), step["run"]
