"""Installs this checkout in a new environment, and runs the checks of the client on this machine.

    python ops/windows/installed.py

It needs only Python, so it runs on a real Windows or Mac. Nodes do not run on Windows, so there it runs only the checks
that need none. Elsewhere, a second environment has a node, and the client keeps only its declared dependencies.
"""

import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
CHECKS_FILE: Final = ROOT / "ops/windows/checks.py"
WITHOUT_NODE: Final = ("nokv://127.0.0.1:6658", "unreachable", "memory")
"""The arguments of the checks that use no cluster."""
BESIDE_A_NODE: Final = """
import subprocess, sys
from nokv.testing import LocalCluster

with LocalCluster(1, 2) as cluster:
    sys.exit(subprocess.call([*sys.argv[1:], cluster.url]))
"""


def installed(directory: Path, *packages: str) -> Path:
    """Create a virtual environment with packages, and return its interpreter."""
    subprocess.run([sys.executable, "-m", "venv", directory], check=True)
    python = directory / ("Scripts/python.exe" if sys.platform == "win32" else "bin/python")
    subprocess.run([python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", *packages], check=True)
    return python


def main() -> int:
    """Run the checks, and return their exit code."""
    with tempfile.TemporaryDirectory(prefix="nokv-client-") as name:
        client = installed(Path(name, "client"), str(ROOT), "uvicorn")
        if sys.platform == "win32":
            return subprocess.call([client, CHECKS_FILE, *WITHOUT_NODE], cwd=name)
        node = installed(Path(name, "node"), f"{ROOT}[node]")
        return subprocess.call([node, "-c", BESIDE_A_NODE, client, CHECKS_FILE], cwd=name)


if __name__ == "__main__":
    sys.exit(main())
