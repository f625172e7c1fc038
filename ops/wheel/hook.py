"""A build hook of hatchling that adds compiled modules to a wheel. It is off by default, and on with the environment
variable HATCH_BUILD_HOOKS_ENABLE=1 (see docs/performance.md)."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class CompiledModules(BuildHookInterface):
    """Compiles the modules before the wheel is written. The sources stay in the wheel, and tracebacks show them."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Add the libraries to the files of the wheel, which is then for this machine and Python version only."""
        if version == "editable":  # changed sources would have no effect
            return
        self._directory = tempfile.TemporaryDirectory(prefix="nokv-wheel-")
        packages = os.environ.get("NOKV_WHEEL_PACKAGES", "").split()
        command = [sys.executable, "-m", "ops.wheel.compiler", self._directory.name, *packages]
        subprocess.run(command, cwd=self.root, env={**os.environ, "PYTHONSAFEPATH": ""}, check=True)
        libraries = Path(self._directory.name).rglob("*.*")
        build_data["force_include"] |= {str(path): str(path.relative_to(self._directory.name)) for path in libraries}
        build_data["pure_python"] = False
        build_data["infer_tag"] = True

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove the temporary files."""
        if version != "editable":
            self._directory.cleanup()
