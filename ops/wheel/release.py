"""Builds the wheels of a release: one for every system, one for the client on Windows and macOS, and compiled wheels.

    python ops/wheel/release.py [DIRECTORY] [--compiled PYTHON...]

The first two are pure Python. The wheel for Windows and macOS does not require the packages that only nodes need.
`pip download --platform` needs this wheel: pip evaluates conditions such as `sys_platform == 'linux'` for the system on
which it runs, and some packages of nodes do not exist for Windows. pip prefers a wheel that names the system. Publish
both wheels in the same package index or directory.

pip would also prefer a compiled wheel, so these go to DIRECTORY/compiled and are published apart from the others.
"""

import argparse
import base64
import hashlib
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final
from zipfile import ZIP_DEFLATED, ZipFile

ROOT: Final = Path(__file__).resolve().parents[2]
SYSTEMS: Final = ("macosx_10_13_universal2", "win_amd64", "win_arm64")
ONLY_LINUX: Final = re.compile(rb"Requires-Dist: .*sys_platform == ['\"]linux['\"].*\n")
AUDITWHEEL: Final = "auditwheel>=6.8"


def main() -> int:
    """Build the wheels with pip, and print their paths."""
    parser = argparse.ArgumentParser(description="Build the wheels of a release.")
    parser.add_argument("directory", nargs="?", type=Path, default="dist", help="where to write them [default: dist]")
    parser.add_argument(
        "--compiled",
        nargs="+",
        default=[],
        metavar="PYTHON",
        help="also build a compiled manylinux wheel for each of these interpreters, in DIRECTORY/compiled",
    )
    options = parser.parse_args()
    for python in options.compiled:
        if shutil.which(python) is None:
            parser.error(f"the interpreter {python} was not found")

    directory = options.directory
    with tempfile.TemporaryDirectory(prefix="nokv-wheel-") as name:
        command = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", name, str(ROOT)]
        if code := subprocess.run(command, check=False).returncode:
            return code
        (built,) = Path(name).iterdir()
        directory.mkdir(parents=True, exist_ok=True)
        wheel = directory / built.name
        wheel.write_bytes(built.read_bytes())
    print(wheel)
    print(client_wheel(wheel))

    for python in options.compiled:
        print(compiled_wheel(python, wheel, directory / "compiled"))
    return 0


def compiled_wheel(interpreter: str, pure: Path, directory: Path) -> Path:
    """Build the manylinux wheel for an interpreter and the architecture of this machine. Returns its path."""
    with tempfile.TemporaryDirectory(prefix="nokv-wheel-") as name:
        work = Path(name)
        python = work / "venv/bin/python"
        subprocess.run([interpreter, "-m", "venv", work / "venv"], check=True)
        # build.py imports the modules, so it needs the dependencies of NoKV.
        subprocess.run([python, "-m", "pip", "install", "--quiet", "--no-compile", pure, AUDITWHEEL], check=True)
        subprocess.run([python, Path(__file__).with_name("build.py"), work], check=True)
        (built,) = work.glob("*.whl")

        # auditwheel tags the wheel with the oldest glibc that suffices. Without a patcher, it fails if the wheel needs
        # a library that manylinux does not guarantee.
        repair = [python, "-m", "auditwheel", "repair", "--patcher", "none", "--wheel-dir", work / "audited", built]
        subprocess.run(repair, check=True)
        (audited,) = work.glob("audited/*manylinux*.whl")
        directory.mkdir(exist_ok=True)
        return Path(shutil.move(audited, directory / audited.name))


def client_wheel(wheel: Path) -> Path:
    """Write the wheel for Windows and macOS beside the wheel for every system. Returns its path."""
    path = wheel.with_name(wheel.name.replace("-any.whl", f"-{'.'.join(SYSTEMS)}.whl"))
    assert path != wheel, "this wheel is not for every system"
    records = []
    with ZipFile(wheel) as source, ZipFile(path, "w", ZIP_DEFLATED) as target:
        for entry in source.infolist():
            name, data = entry.filename, source.read(entry)
            if name.endswith(".dist-info/METADATA"):
                data = ONLY_LINUX.sub(b"", data)
            elif name.endswith(".dist-info/WHEEL"):
                tags = "".join(f"Tag: py3-none-{system}\n" for system in SYSTEMS)
                data = re.sub(rb"Tag: .*\n", tags.encode(), data, count=1)
            elif name.endswith(".dist-info/RECORD"):  # the last file
                data = "".join([*records, f"{name},,\n"]).encode()
            checksum = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=").decode()
            records.append(f"{name},sha256={checksum},{len(data)}\n")
            target.writestr(entry, data)
    return path


if __name__ == "__main__":
    sys.exit(main())
