"""`./run wheel [DIRECTORY]`: builds a wheel of NoKV whose inner modules are compiled for this machine and Python
version.

mypyc compiles the modules from their type annotations. They behave as before and need less CPU time.
`pip install .` installs the same modules as pure Python, which needs no compiler. `nokv-node version` shows which
variant is installed.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from typing import Any, Final
from zipfile import ZipFile

ROOT: Final = Path(__file__).resolve().parents[2]


def main() -> int:
    """Build the wheel, check it, and print its path."""
    parser = argparse.ArgumentParser(
        prog="./run wheel",
        description="Build a wheel of NoKV whose inner modules are compiled for this machine and Python version. "
        "It takes several minutes on all cores.",
    )
    parser.add_argument(
        "directory", nargs="?", type=Path, default=ROOT / "dist", help="where to write it [default: dist]"
    )
    parser.add_argument("--packages", nargs="+", default=[], help="compile only these, e.g. raft: for tests")
    options = parser.parse_args()
    if shutil.which(os.environ.get("CC", "cc")) is None:
        print("error: no C compiler was found: apt install gcc python3-dev", file=sys.stderr)
        return 2
    with tempfile.TemporaryDirectory(prefix="nokv-wheel-") as name:
        new = Path(name) / "new"
        # Without --verbose, pip hides the progress.
        command = [sys.executable, "-m", "pip", "wheel", "--verbose", "--no-deps", "--wheel-dir", str(new), str(ROOT)]
        environ = {"HATCH_BUILD_HOOKS_ENABLE": "1", "NOKV_WHEEL_PACKAGES": " ".join(options.packages)}
        if subprocess.run(command, env=os.environ | environ, check=False).returncode:
            return 1
        (wheel,) = new.glob("*.whl")
        lost = list(differences(wheel, Path(name) / "unpacked"))
        if lost:
            print("error: these classes have changed; keep their modules Python:", *lost, sep="\n", file=sys.stderr)
            return 1
        options.directory.mkdir(parents=True, exist_ok=True)
        print(shutil.move(wheel, options.directory / wheel.name))
    return 0


def differences(wheel: Path, directory: Path) -> Iterator[str]:
    """Differences between the classes of the compiled modules and those of their sources. Unpacks the wheel."""
    with ZipFile(wheel) as archive:
        archive.extractall(directory)
    suffix = EXTENSION_SUFFIXES[0]
    modules = [
        str(file.relative_to(directory)).removesuffix(suffix).replace("/", ".")
        for file in sorted(directory.rglob(f"*{suffix}"))
        if file.parent != directory  # the library with the code of all
    ]
    compiled, sources = described(modules, directory), described(modules, ROOT)
    for module in modules:
        if not compiled["files"][module].endswith(suffix):
            yield f"{module} was not compiled"
        for name, wanted in sources["classes"][module].items():
            found = compiled["classes"][module].get(name, {})
            for what, value in wanted.items():
                if found.get(what) != value:
                    yield f"{module}.{name}: {what} {found.get(what)} instead of {value}"


def described(modules: list[str], directory: Path) -> Any:
    """The output of describe.py for the package nokv in `directory`."""
    command = [sys.executable, str(Path(__file__).with_name("describe.py")), *modules]
    environ = {**os.environ, "PYTHONPATH": str(directory)}
    return json.loads(subprocess.run(command, env=environ, check=True, stdout=subprocess.PIPE, cwd=directory).stdout)


if __name__ == "__main__":
    sys.exit(main())
