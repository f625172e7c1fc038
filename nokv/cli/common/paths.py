"""The type of arguments that name a file or directory of this machine.

s3://bucket/daily, host:/backup and an unexpanded ~/backup are valid relative paths. Without a check, a backup to such a
path would succeed, but its files would be in the working directory.
"""

import os
import re
from typing import Any, Final

import click

from nokv.cli.common.questions import warn
from nokv.system.paths import exists, is_missing

_URL: Final = re.compile(r"\s*([A-Za-z][A-Za-z0-9+.-]+)://")
_REMOTE: Final = re.compile(r"[\w.-]+@[\w.-]+:|[\w.-]{2,}:/")


class CheckedPath(click.Path):
    """Like click.Path, which says "does not exist" after any error. This class names the cause."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """See click.Path."""
        if self.exists:
            try:
                exists(value)
            except OSError as error:
                self.fail(f"{click.format_filename(value)} cannot be read: {error.strerror}", param, ctx)
        return super().convert(value, param, ctx)


class LocalPath(CheckedPath):
    """A path argument that refuses URLs and other misleading paths. If the first directory of a misleading path exists,
    there is only a warning, because a script may have used this path for a long time."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Check the text, and convert it as click.Path does."""
        text = os.fsdecode(value)
        if not text:  # an empty path often comes from an unset shell variable
            self.fail("the path is empty", param, ctx)
        if url := _URL.match(text):  # show only the scheme, because the rest may contain a password
            self.fail(f"{url[1]}://... is a URL, not a path: {_instead_of(url[1])}", param, ctx)
        if fault := self._fault(text):
            if is_missing(text.partition("/")[0]):
                self.fail(f"{text!r:.80} {fault}; for a local path of this name, begin it with ./", param, ctx)
            warn(f"{text!r:.80} means the local path {os.path.abspath(text)}")
        return super().convert(value, param, ctx)

    def _fault(self, text: str) -> str:
        if text.lower().startswith(("s3//", "s3:")):
            return "looks like a mistyped URL: write s3://BUCKET/PATH"
        if _REMOTE.match(text):
            return "looks like a path on another machine: give a local path, or mount the storage"
        if text == "~" or text.startswith("~/"):
            return f"was not expanded by a shell: write {os.path.expanduser(text)}"
        if text == "-" and not self.file_okay:
            return "looks like a standard stream, but the command needs a directory"
        return ""


class SecretFile(LocalPath):
    """A file with a secret. The error for a missing file does not repeat the text, which may be the secret itself."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """See LocalPath."""
        try:
            os.stat(value)
        except FileNotFoundError:
            self.fail("the file does not exist; give its path, not its content", param, ctx)
        except OSError as error:
            self.fail(f"the file cannot be read ({error.strerror}); give its path, not its content", param, ctx)
        return super().convert(value, param, ctx)


def _instead_of(scheme: str) -> str:
    if scheme == "nokv":
        return "give the cluster with --url"
    if scheme == "file":
        return "omit file://"
    return "give a local path and copy the files with another program, or mount the storage"
