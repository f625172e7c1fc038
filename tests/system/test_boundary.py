"""Only nokv.system makes calls that exist only on Linux, or that mean something else on macOS."""

import ast
import re
from pathlib import Path

import pytest

from tests.system.portable import run_python

SOURCE = Path(__file__).parents[2] / "nokv"
NAMES = re.compile(
    r"""epoll|EPOLL\w+|POLLRDHUP|eventfd\w*|EFD_\w+|pidfd_\w+|memfd_create|pipe2
    |fsync|fdatasync|posix_fallocate|posix_fadvise|POSIX_FADV_\w+|sendfile|splice|copy_file_range|preadv|\w+xattr
    |O_DIRECT|O_NOATIME|O_PATH|O_TMPFILE|MADV_\w+|CDLL|ioctl
    |CLOCK_(BOOTTIME|MONOTONIC\w*)|clock_gettime\w*|sched_[gs]etaffinity|cpu_affinity|RUSAGE_THREAD|prlimit|preexec_fn
    |TCP_INFO|TCP_USER_TIMEOUT|TIOCOUTQ|SOCK_CLOEXEC|SOCK_NONBLOCK|SO_PEERCRED|disk_partitions""",
    re.VERBOSE,
)
PATHS = re.compile(r"/(proc|sys)(/|$)")
ONLY_NAMED = {"cli/local/pin.py", "cli/transfer.py"}
"""These print such paths, or compare arguments with them."""


def findings(path: Path) -> list[str]:
    found = []
    for node in ast.walk(ast.parse(path.read_text())):
        match node:
            case ast.Attribute(attr=name) | ast.alias(name=name) | ast.keyword(arg=str(name)) if NAMES.fullmatch(name):
                found.append(f"{path}:{node.lineno} uses {name}")
            case ast.Constant(str(text)) if PATHS.match(text) and str(path.relative_to(SOURCE)) not in ONLY_NAMED:
                found.append(f"{path}:{node.lineno} names {text}")
    return found


@pytest.mark.slow
def test_no_other_package_makes_such_calls() -> None:
    others = [path for path in SOURCE.rglob("*.py") if path.parent != SOURCE / "system"]

    assert [finding for path in others for finding in findings(path)] == []


def test_the_search_finds_the_calls_of_the_package_itself() -> None:
    found = " ".join(findings(SOURCE / "system/files.py"))

    assert "uses fdatasync" in found and "names /proc/self/fd/" in found


def test_the_tests_hide_linux_from_nokv_and_not_from_libraries() -> None:
    output = run_python("""
        import os, pathlib, psutil
        from nokv.system import IS_LINUX
        print(IS_LINUX, hasattr(os, "fdatasync"), psutil.Process().memory_info().rss > 0)
        for code in ("os.fdatasync", "pathlib.Path('/proc/stat').read_text()", "os.readlink('/proc/self/fd/2')"):
            try:
                eval(code, {"__package__": "nokv.storage", "os": os, "pathlib": pathlib})
            except (AttributeError, FileNotFoundError) as error:
                print(type(error).__name__)
    """)

    assert output.split() == ["False", "True", "True", "AttributeError", "FileNotFoundError", "FileNotFoundError"]
