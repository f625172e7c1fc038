"""Runs mypyc and the C compiler on the modules that modules.py chooses. Start it in the root of the project.

    python -m ops.wheel.compiler DIRECTORY [PACKAGE...]      writes the libraries to DIRECTORY

It calls the C compiler itself, with CC, CFLAGS, CPPFLAGS and LDFLAGS of the environment. setuptools would compile the
files of one library on one core, and write search paths of this machine into the libraries.
"""

import os
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from typing import Final

from mypyc.build import mypycify

from ops.wheel.modules import PACKAGES, compiled_modules

LIBRARY: Final = "nokv"
"""mypyc writes all compiled code to one library, nokv__mypyc.*.so beside the package. Each compiled module has a small
library, a shim, that refers to it. nokv/runtime/variant.py looks for this name."""
MYPY_OPTIONS: Final = (f"--cache-dir={os.devnull}", "--follow-imports=silent")
C_OPTIONS: Final = ("-fPIC", "-fvisibility=hidden", "-fno-plt")
"""With hidden symbols, compiled functions call each other directly, and can be inlined."""


def compile_modules(files: list[str], directory: Path, build: Path) -> None:
    """Compile modules to libraries in `directory`, with intermediate files in `build`."""
    print(f"translating {len(files)} modules to C", flush=True)
    library, *shims = mypycify(
        [*MYPY_OPTIONS, *files],
        opt_level="2",
        debug_level="0",
        multi_file=True,
        target_dir=str(build),
        group_name=LIBRARY,
    )
    compiler = [
        *shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC")),
        *shlex.split(sysconfig.get_config_var("CFLAGS")),
        *C_OPTIONS,
        *(f"-I{path}" for path in (*library.include_dirs, sysconfig.get_path("include"))),
        *library.extra_compile_args,
        *shlex.split(os.environ.get("CFLAGS", "")),
        *shlex.split(os.environ.get("CPPFLAGS", "")),
    ]
    objects = compile_sources(compiler, [Path(source) for source in library.sources], build)

    inputs = {library.name: objects} | {shim.name: shim.sources for shim in shims}
    linker = [*compiler, "-shared", *shlex.split(os.environ.get("LDFLAGS", ""))]
    commands = []
    for module, sources in inputs.items():
        target = directory / (module.replace(".", "/") + EXTENSION_SUFFIXES[0])
        target.parent.mkdir(parents=True, exist_ok=True)
        commands.append([*linker, *sources, "-o", str(target)])
    run_all("linking", commands)


def compile_sources(compiler: list[str], sources: list[Path], build: Path) -> list[str]:
    """Compile the C files of the library. Returns the object files."""
    # The file of each module includes the declarations of all modules, so these are precompiled.
    header = build / f"__native_internal_{LIBRARY}.h"
    subprocess.run([*compiler, "-x", "c-header", header, "-o", f"{header}.gch"], check=True)

    commands = []
    for source in sorted(sources, key=os.path.getsize, reverse=True):  # no core is left with a long file at the end
        include = ["-include", str(header)] if source.name.startswith("__native") else []
        commands.append([*compiler, *include, "-c", str(source), "-o", f"{source}.o"])
    run_all("compiling", commands)
    return [f"{source}.o" for source in sources]


def run_all(activity: str, commands: list[list[str]]) -> None:
    """Run commands on all cores, and print the progress. A failure cancels the commands that have not started."""
    cores = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count()
    with ThreadPoolExecutor(cores) as pool:
        for done, _ in enumerate(pool.map(subprocess.check_call, commands), 1):
            if done % 10 == 0 or done == len(commands):
                print(f"{activity}: {done} of {len(commands)} files", flush=True)


if __name__ == "__main__":
    output, *chosen = sys.argv[1:]
    with tempfile.TemporaryDirectory(prefix="nokv-mypyc-") as name:
        compile_modules(compiled_modules(Path(), tuple(chosen) or PACKAGES), Path(output), Path(name))
