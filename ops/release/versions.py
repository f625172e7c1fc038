"""Changes the files that name the version: before a release, and for the development after it."""

import re
import subprocess
from datetime import date
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]
VERSION_FILE: Final = Path("nokv/version.py")
CHANGELOG: Final = Path("CHANGELOG.md")
COMMITS_FILE: Final = Path("ops/release/commits.py")
UNRELEASED: Final = "## Unreleased\n"

_VERSION: Final = re.compile(r'^__version__ = "(.+)"$', re.MULTILINE)
_RELEASE: Final = re.compile(r"([0-9]+)\.([0-9]+)\.([0-9]+)")
_LIST_BEGIN: Final = "\nRELEASES: Final = {\n"


class ReleaseError(Exception):
    """A step cannot be taken. The message names the remedy."""


def version_in(root: Path) -> str:
    """The version of a checkout."""
    return str(_VERSION.findall(_read(root / VERSION_FILE))[0])


def clean_commit(root: Path) -> str:
    """The commit of a checkout. Raises ReleaseError if the checkout differs from it."""
    if changes := _git(root, "status", "--porcelain"):
        raise ReleaseError(f"the checkout has changes, so it is no release: commit or remove them\n{changes}")
    return _git(root, "rev-parse", "HEAD")


def prepare(root: Path, today: date) -> str:
    """Give a development version its final number, and date its section of the changelog. Returns the version."""
    current = version_in(root)
    version, is_development, _number = current.partition(".dev")
    if not is_development:
        raise ReleaseError(f"{current} is prepared already: build it, or begin the next version")
    clean_commit(root)  # the commit of the release would include the changes
    if not _has_unreleased_entries(root):
        raise ReleaseError(f"{CHANGELOG} has no entry under {UNRELEASED.strip()!r}: write what users will notice")

    _replace(root / CHANGELOG, UNRELEASED, f"## {version} ({today})\n")
    _set_version(root, version)
    return version


def check_tag(root: Path, tag: str) -> None:
    """Raises ReleaseError unless a checkout is the prepared release that a tag names. The tag need not exist yet."""
    version = _prepared_version(root)
    if tag != f"v{version}":
        raise ReleaseError(f"the tag is {tag}, but the version is {version}: name the tag v{version}")

    commit = _tagged_commit(root, tag)
    if commit is not None and commit != _git(root, "rev-parse", "HEAD"):
        raise ReleaseError(
            f"{tag} is on another commit, {commit[:8]}: check it out, or run git tag -d {tag} if it is not pushed"
        )


def released_commit(root: Path) -> str:
    """The commit that has the tag of the present version. Raises ReleaseError."""
    version = _prepared_version(root)
    tag = f"v{version}"
    commit = _tagged_commit(root, tag)
    if commit is None:
        raise ReleaseError(f"there is no tag {tag}: tag the released commit first")

    if version not in _VERSION.findall(_git(root, "show", f"{commit}:{VERSION_FILE}")):
        raise ReleaseError(f"{tag} is on {commit[:8]}, which has another version: move the tag to the prepared commit")
    return commit


def begin_next(root: Path, commit: str) -> str:
    """Add the released commit to the list, and begin the next version. Returns that version."""
    major, minor, _patch = version_in(root).split(".")
    _replace(root / COMMITS_FILE, _LIST_BEGIN, f'{_LIST_BEGIN}    "{major}.{minor}": "{commit}",\n')
    _replace(root / CHANGELOG, "\n## ", f"\n{UNRELEASED}\n## ")
    _set_version(root, version := f"{major}.{int(minor) + 1}.0.dev0")
    return version


def _has_unreleased_entries(root: Path) -> bool:
    return bool(_read(root / CHANGELOG).partition(UNRELEASED)[2].partition("\n## ")[0].strip())


def _prepared_version(root: Path) -> str:
    version = version_in(root)
    if ".dev" in version and not _has_unreleased_entries(root):
        raise ReleaseError(f"{version} has begun already: to build the last release again, check out its tag")
    if not _RELEASE.fullmatch(version) or f"\n## {version} (" not in _read(root / CHANGELOG):
        raise ReleaseError(f"{version} is not prepared: run ./run release prepare, and tag its commit")
    return version


def _tagged_commit(root: Path, tag: str) -> str | None:
    """The commit of a tag, or None if there is no such tag."""
    if not _git(root, "tag", "--list", tag):
        return None
    return _git(root, "rev-parse", f"refs/tags/{tag}^{{commit}}")


def _set_version(root: Path, version: str) -> None:
    _replace(root / VERSION_FILE, f'"{version_in(root)}"', f'"{version}"')


def _replace(path: Path, old: str, new: str) -> None:
    _write(path, _read(path).replace(old, new, 1))


def _read(path: Path) -> str:
    return path.read_text(encoding="utf-8")


def _write(path: Path, text: str) -> None:
    path.write_text(text, encoding="utf-8")


def _git(root: Path, *arguments: str) -> str:
    done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ReleaseError(f"a release needs a clone: git {arguments[0]} says {done.stderr.strip()}")
    return done.stdout.rstrip()
