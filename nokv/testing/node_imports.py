"""Explains why real nodes cannot be started on a system where their dependencies are missing."""

from collections.abc import Iterator
from contextlib import contextmanager

from nokv.system import support


@contextmanager
def node_imports() -> Iterator[None]:
    """Name the alternatives if an import in the block fails because this installation cannot run nodes."""
    try:
        yield
    except ImportError as error:
        if not support.can_run_nodes():
            refusal = (
                "LocalCluster and the fixture nokv_cluster need Linux: use MemoryClient or the fixture nokv_memory, "
                "or run the tests in a container, a virtual machine or WSL 2"
            )
            raise type(error)(support.with_remedy(refusal), name=error.name) from error
        raise
