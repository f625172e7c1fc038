"""The wall clock of a test node, which a test can set wrong while the node runs.

Python imports `sitecustomize` at its start from the first directory that has it. The processes of a test node get this
directory in PYTHONPATH; the module there reads an offset from a shared file and adds it to the wall clock. Monotonic
clocks, which measure durations, stay right, as on a machine whose wall clock is wrong.
"""

import os
from pathlib import Path
from typing import Final

CLOCK_FILE: Final = "NOKV_FAULT_CLOCK"
"""Environment variable with the path of the shared file: nanoseconds to add, 8 bytes, signed, little-endian."""


class NodeClock:
    """The clock of one node."""

    def __init__(self, path: Path) -> None:
        """Create the shared file. The clock is right."""
        self._path = path
        path.write_bytes(bytes(8))

    @property
    def environ(self) -> dict[str, str]:
        """The environment variables that the node needs."""
        folders = [str(Path(__file__).parent), os.environ.get("PYTHONPATH", "")]
        return {CLOCK_FILE: str(self._path), "PYTHONPATH": os.pathsep.join(filter(None, folders))}

    def set_wrong(self, seconds: float) -> None:
        """Set the clock ahead of the true time by `seconds`. A negative value sets it behind, and 0 makes it correct
        again."""
        with self._path.open("r+b", buffering=0) as file:
            file.write(round(seconds * 1e9).to_bytes(8, "little", signed=True))
