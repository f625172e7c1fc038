"""Builds a Debian package of NoKV with its dependencies and its interpreter. Needs dpkg-deb and micromamba, and a C
compiler unless it gets a wheel.

    python ops/debian/build.py DIRECTORY [--wheel FILE]      writes nokv_VERSION_ARCH.deb

Contents: /usr/bin/{nokv,nokv-node}; /usr/lib/nokv/site with NoKV, its compiled modules, and its dependencies as
installed in this environment; /usr/lib/nokv/python; systemd units for a node and a backup, which are disabled; their
settings in /etc/nokv as conffiles; manual pages and completions. The unit of the node creates /var/lib/nokv for the
data.

The interpreter and the dependencies are included because those of Debian are older than pyproject.toml requires.
"""

import argparse
import gzip
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path
from typing import Final
from zipfile import ZipFile

from packaging.requirements import Requirement
from packaging.tags import sys_tags
from packaging.utils import parse_wheel_filename

import nokv
from nokv.node.supervision.children import module_command

ROOT: Final = Path(__file__).resolve().parents[2]
OURS: Final = "nokv"
SITE: Final = Path("usr/lib/nokv/site")
PROGRAMS: Final = {"nokv": "nokv.cli.data", "nokv-node": "nokv.cli.node"}
PYTHON_VERSION: Final = f"{sys.version_info.major}.{sys.version_info.minor}"
PYTHON_PREFIX: Final = Path("usr/lib/nokv/python")
PYTHON: Final = PYTHON_PREFIX / f"bin/python{PYTHON_VERSION}"
PYTHON_PACKAGE: Final = f"python={PYTHON_VERSION}.*=*_cp{PYTHON_VERSION.replace('.', '')}"  # the build with the GIL

UNUSED_PACKAGES: Final = ("ca-certificates", "ld_impl_", "libgomp", "pip", "tk", "tzdata")
"""Beginnings of the names of packages that come with the interpreter, and that NoKV does not use."""
UNUSED_FILES: Final = (
    "conda-meta",
    "etc",
    "include",
    "*-conda-linux-gnu",
    "share/*",
    "ssl/certs",
    "ssl/misc",
    "lib/*.a",
    "lib/cmake",
    "lib/pkgconfig",
    "lib/terminfo",
    "lib/python*/config-*",
    "lib/python*/ensurepip",
    "lib/python*/idlelib",
    "lib/python*/lib-dynload/_tkinter*",
    "lib/python*/site-packages/*",
    "lib/python*/test",
    "lib/python*/tkinter",
    "lib/python*/turtle*",
    "lib/python*/**/__pycache__",
)
SYSTEM_FILES: Final = {
    "ssl/cert.pem": "/etc/ssl/certs/ca-certificates.crt",
    "ssl/certs": "/etc/ssl/certs",
    "share/terminfo": "/lib/terminfo",
    "share/zoneinfo": "/usr/share/zoneinfo",
}
"""Links in the interpreter's directory, so that certificates and time zones follow the system's updates."""

LAUNCHER: Final = """\
#!/bin/sh
# The shell starts the interpreter of the package, wherever that is unpacked. For Python, these lines are a string.
''':'
program=$(/bin/readlink -f "$0")
exec "${{program%/usr/bin/*}}/{python}" -I "$0" "$@"
'''
import os
import pathlib
import sys

site = str(pathlib.Path(__file__).resolve().parents[1] / "lib/nokv/site")
sys.path.insert(0, site)
os.environ["PYTHONPATH"] = site  # for a node's processes, which are started as modules
from {module} import main

main()
"""
CONTROL: Final = """\
Package: nokv
Version: {version}
Section: database
Priority: optional
Architecture: {architecture}
Depends: libc6 (>= {glibc}), ca-certificates
Recommends: systemd
Installed-Size: {kib}
Maintainer: The NoKV developers <nokv@localhost>
Description: replicated, range-sharded, transactional key-value store
 A node is a manifest, routers and a worker for each core, all in Python. The service is off until its
 settings in /etc/nokv/nokv.toml have been looked at: systemctl enable --now nokv
"""
POSTINST: Final = """\
#!/bin/sh
set -e
if [ "$1" = configure ] && command -v systemd-sysusers >/dev/null; then
    systemd-sysusers nokv.conf # keys in /etc/nokv have to belong to somebody who is always the same
fi
if [ "$1" = configure ] && [ -d /run/systemd/system ]; then
    systemctl --system daemon-reload >/dev/null || true
fi
"""
PRERM: Final = """\
#!/bin/sh
set -e
# The unit drains the node: leaders move first. An upgrade is followed by the restart that the operator chooses.
if [ "$1" = remove ] && [ -d /run/systemd/system ]; then
    systemctl --system stop nokv-backup-prune.timer nokv-backup-prune.service nokv-backup.service nokv.service \\
        >/dev/null || true
fi
"""
POSTRM: Final = """\
#!/bin/sh
set -e
if [ -d /run/systemd/system ]; then
    systemctl --system daemon-reload >/dev/null || true
fi
# Data in /var/lib/nokv stays, also after a purge: removing a database is a decision of its own.
"""


def build(directory: Path, wheel: Path, *, level: int = 6) -> Path:
    """Build the package of a wheel in `directory` and return its path. `level`: compression level, 0 to 9.

    Raises:
        subprocess.CalledProcessError: micromamba or dpkg-deb failed.
        metadata.PackageNotFoundError: a dependency is not installed.
    """
    stage = directory / "stage"
    stage.mkdir(parents=True)
    add_nokv(stage / SITE, wheel)
    add_dependencies(stage / SITE)
    add_interpreter(stage, stage / "usr/share/doc/nokv/interpreter")
    compile_modules(stage, SITE.parent)
    add_programs(stage)
    add_service(stage)
    add_documents(stage)
    add_control(stage)
    package = directory / f"nokv_{debian_version(nokv.__version__)}_{architecture()}.deb"
    command = ["dpkg-deb", "--root-owner-group", "-Zgzip", f"-z{level}", "--build", str(stage), str(package)]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    shutil.rmtree(stage)
    return package


def fitting_wheel(argument: str) -> Path:
    """The path of a wheel that fits the package. Python would silently ignore modules for another interpreter."""
    wheel = Path(argument)
    if wheel.suffix != ".whl" or not wheel.is_file():
        raise argparse.ArgumentTypeError(f"there is no wheel {wheel}")
    name, version, _, tags = parse_wheel_filename(wheel.name)
    if (name, str(version)) != (OURS, nokv.__version__):
        raise argparse.ArgumentTypeError(f"the wheel has {name} {version}, but this is {OURS} {nokv.__version__}")
    if tags.isdisjoint(sys_tags()):
        raise argparse.ArgumentTypeError(f"{wheel.name} does not fit Python {PYTHON_VERSION} on this machine")
    return wheel


def compile_wheel(directory: Path) -> Path:
    """Build the wheel with compiled modules of this source tree in an empty directory. Exits if that fails."""
    command = [sys.executable, ROOT / "ops/wheel/build.py", directory]
    if exit_code := subprocess.run(command, check=False, stdout=sys.stderr).returncode:
        sys.exit(exit_code)
    (wheel,) = directory.iterdir()
    return wheel


def add_nokv(site: Path, wheel: Path) -> None:
    """Add the files of NoKV's wheel."""
    with ZipFile(wheel) as archive:
        archive.extractall(site)


def add_dependencies(site: Path) -> None:
    """Add the installed files of the dependencies."""
    for distribution in needed(OURS):
        for file in distribution.files or ():
            source = Path(str(file.locate()))
            if ".." in file.parts or "__pycache__" in file.parts or not source.is_file():
                continue  # programs of the dependencies, which are not needed
            target = site / file
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, target)


def needed(name: str) -> Iterator[metadata.Distribution]:
    """The dependencies of `name` with its extras redis and s3, and their dependencies, sorted by name."""
    found: set[tuple[str, str]] = set()
    waiting = [(name, "redis"), (name, "s3")]
    while waiting:
        current, extra = waiting.pop()
        for wanted in map(Requirement, metadata.distribution(current).requires or ()):
            if wanted.marker is None or wanted.marker.evaluate({"extra": extra}):
                new = {(wanted.name.lower().replace("_", "-"), one) for one in wanted.extras or ("",)} - found
                found |= new
                waiting += new
    yield from map(metadata.distribution, sorted({key for key, _extra in found} - {name}))


def add_interpreter(stage: Path, licenses: Path) -> None:
    """Add conda-forge's newest patch release of Python, which finds its files relative to itself and needs only glibc.

    `licenses` gets a directory for each of its packages, named with the version.
    """
    prefix = (stage / PYTHON_PREFIX).absolute()
    create = ["micromamba", "create", "--yes", "--quiet", "--always-copy", "--no-pyc", "--prefix", prefix]
    source = ["--override-channels", "--channel", "conda-forge", PYTHON_PACKAGE]
    subprocess.run([*create, "--relocate-prefix", "/" / PYTHON_PREFIX, *source], check=True, stdout=sys.stderr)

    for record in prefix.glob("conda-meta/*.json"):
        package = json.loads(record.read_bytes())
        if package["name"].startswith(UNUSED_PACKAGES):
            for name in package["files"]:
                (prefix / name).unlink(missing_ok=True)
            continue
        documents = licenses / f"{package['name']}-{package['version']}"
        write(documents / "SPDX", f"{package['license']}\n")
        if (texts := Path(package["extracted_package_dir"], "info/licenses")).is_dir():
            shutil.copytree(texts, documents, dirs_exist_ok=True)
    shutil.copytree(prefix / "share/licenses", licenses, dirs_exist_ok=True)  # those of GCC's runtime

    programs = [path for path in prefix.glob("bin/*") if path.name != PYTHON.name]
    for path in (*programs, *(path for pattern in UNUSED_FILES for path in sorted(prefix.glob(pattern)))):
        _remove(path)
    for directory, _subdirectories, _files in prefix.walk(top_down=False):
        if not any(directory.iterdir()):
            directory.rmdir()

    for name, target in SYSTEM_FILES.items():
        (prefix / name).parent.mkdir(exist_ok=True)
        (prefix / name).symlink_to(target)


def compile_modules(stage: Path, directory: Path) -> None:
    """Compile the modules below a directory of `stage`. The user of a node cannot write there, so each of its processes
    would compile them again."""
    options = ["-q", "-j0", "--invalidation-mode", "checked-hash", "-s", stage.absolute(), "-p", "/"]
    command = [stage / PYTHON, "-I", "-B", "-m", "compileall", *options, (stage / directory).absolute()]
    subprocess.run(command, check=True, stdout=sys.stderr)


def _remove(path: Path) -> None:
    if path.is_dir(follow_symlinks=False):
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def add_programs(stage: Path) -> None:
    """Add the commands."""
    for name, module in PROGRAMS.items():
        text = LAUNCHER.format(python=PYTHON, module=module)
        write(stage / "usr/bin" / name, text, mode=0o755)


def add_service(stage: Path) -> None:
    """Add the systemd units and their settings."""
    for pattern in ("*.service", "*.timer"):
        for unit in (ROOT / "ops/systemd").glob(pattern):
            write(stage / "usr/lib/systemd/system" / unit.name, unit.read_text())
    users = 'u nokv - "NoKV" /var/lib/nokv\nu nokv-backup - "NoKV backup" /var/lib/nokv-backup\n'
    write(stage / "usr/lib/sysusers.d/nokv.conf", users)
    write(stage / "etc/nokv/backup.env", (ROOT / "ops/systemd/backup.env").read_text(), mode=0o600)
    write(stage / "etc/nokv/nokv.toml", (ROOT / "ops/systemd/nokv.toml").read_text())


def add_documents(stage: Path) -> None:
    """Add manual pages, license, changelog and completions."""
    directory = stage / "usr/share/man/man1"
    subprocess.run([sys.executable, str(ROOT / "ops/manpages.py"), str(directory)], check=True)
    for page in sorted(directory.iterdir()):
        zipped(page)
    documents = stage / "usr/share/doc/nokv"
    write(documents / "copyright", (ROOT / "LICENSE").read_text())
    write(documents / "changelog", (ROOT / "CHANGELOG.md").read_text())
    zipped(documents / "changelog")
    command = module_command("nokv.cli.node", "completion", "bash")
    made = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    write(stage / "usr/share/bash-completion/completions/nokv-node", made)
    (stage / "usr/share/bash-completion/completions/nokv").symlink_to("nokv-node")


def debian_version(version: str) -> str:
    """A Python version in Debian's notation. dpkg sorts 0.3.0~dev0 before the release 0.3.0, and 0.3.0.dev0 later."""
    return version.replace(".dev", "~dev")


def add_control(stage: Path) -> None:
    """Add the control files of the package."""
    size = sum(file.lstat().st_size for file in stage.rglob("*") if file.is_file() and not file.is_symlink())
    control = CONTROL.format(
        version=debian_version(nokv.__version__),
        architecture=architecture(),
        glibc=needed_glibc(stage),
        kib=size // 1024,
    )
    directory = stage / "DEBIAN"
    write(directory / "control", control)
    write(directory / "conffiles", "/etc/nokv/nokv.toml\n/etc/nokv/backup.env\n")
    for name, script in (("postinst", POSTINST), ("prerm", PRERM), ("postrm", POSTRM)):
        write(directory / name, script, mode=0o755)
    for path in (stage, *stage.rglob("*")):
        if not path.is_symlink():  # some files of the interpreter come writable for their group
            path.chmod(0o755 if path.is_dir() else path.stat().st_mode & 0o755)


def needed_glibc(stage: Path) -> str:
    """The oldest glibc that has the symbols of all libraries. For compiled modules, it depends on the build machine."""
    libraries = (path for path in stage.rglob("*.so*") if path.is_file(follow_symlinks=False))
    minors = (int(minor) for path in libraries for minor in re.findall(rb"\0GLIBC_2\.(\d+)", path.read_bytes()))
    return f"2.{max(minors)}"


def architecture() -> str:
    """Debian's name for the architecture of this machine."""
    return subprocess.run(["dpkg", "--print-architecture"], check=True, capture_output=True, text=True).stdout.strip()


def write(path: Path, text: str, *, mode: int = 0o644) -> None:
    """Write a file with the given mode, whatever the umask is, and create its directories."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")
    path.chmod(mode)


def zipped(path: Path) -> None:
    """Replace a file by its compressed form. The result does not contain its name or time."""
    target = path.with_name(path.name + ".gz")
    target.write_bytes(gzip.compress(path.read_bytes(), 9, mtime=0))
    target.chmod(0o644)
    path.unlink()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Build a Debian package of NoKV.")
    parser.add_argument("directory", type=Path, help="where to write it")
    parser.add_argument("--wheel", type=fitting_wheel, help="take NoKV from this wheel [default: compile the sources]")
    options = parser.parse_args()
    os.umask(0o022)
    for program in ("dpkg-deb", "micromamba"):
        if shutil.which(program) is None:
            parser.error(f"{program} was not found: install it")
    with tempfile.TemporaryDirectory(prefix="nokv-wheel-") as scratch:
        print(build(options.directory, options.wheel or compile_wheel(Path(scratch))))
