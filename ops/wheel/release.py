"""Builds the two wheels of a release: one for every system, and one for the client on Windows and macOS.

    python ops/wheel/release.py [DIRECTORY]      writes both to DIRECTORY (default: dist)

Both contain the same modules. The wheel for Windows and macOS does not require the packages that only nodes need.
`pip download --platform` needs this wheel: pip evaluates conditions such as `sys_platform == 'linux'` for the system on
which it runs, and some packages of nodes do not exist for Windows. pip prefers a wheel that names the system. Publish
both wheels in the same package index or directory.
"""

import base64
import hashlib
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final
from zipfile import ZIP_DEFLATED, ZipFile

ROOT: Final = Path(__file__).resolve().parents[2]
SYSTEMS: Final = ("macosx_10_13_universal2", "win_amd64", "win_arm64")
ONLY_LINUX: Final = re.compile(rb"Requires-Dist: .*sys_platform == ['\"]linux['\"].*\n")


def main() -> int:
    """Build both wheels with pip."""
    directory = Path(sys.argv[1] if len(sys.argv) > 1 else "dist")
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
    return 0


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
