"""Explains why real nodes cannot be started on Windows and macOS, where their dependencies are missing."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def linux_imports() -> Iterator[None]:
    """Name the alternatives if an import in the block fails on another system."""
    try:
        yield
    except ImportError as error:
        if sys.platform != "linux":
            raise type(error)(
                "LocalCluster and the fixture nokv_cluster need Linux: use MemoryClient or the fixture nokv_memory, "
                "or run the tests in a container, a virtual machine or WSL 2",
                name=error.name,
            ) from error
        raise
