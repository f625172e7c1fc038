"""Says whether this installation can run a node. Only Linux installs the packages of nodes by default, so elsewhere
their import would fail with a message that names no remedy."""

import sys
from importlib.util import find_spec
from typing import Final

NODE_MODULES: Final = (
    "google_crc32c",
    "lmdb",
    "uvloop",
    "psutil",
    "setproctitle",
    "textual",
    "prometheus_client",
    "h11",
)
"""The modules of the extra `node`."""


def can_run_nodes() -> bool:
    """Whether this is Linux, or macOS with the packages of nodes."""
    system: str = sys.platform
    if system == "darwin":
        return all(sys.modules.get(name) or find_spec(name) for name in NODE_MODULES)
    return system == "linux"


def with_remedy(refusal: str) -> str:
    """A message that says that something needs Linux, and on macOS also how to do without."""
    if sys.platform == "darwin":
        refusal += ". For development on macOS, install the extra nokv[node]: pip install '.[node]' in NoKV's clone"
    return refusal
