"""The script `nokv-node`. It needs Linux. On other systems its dependencies are not installed, so the script prints the
alternatives."""

import sys

from nokv.runtime.exit_codes import EXIT_USAGE


def main() -> None:
    """Console script."""
    if sys.platform != "linux":
        print(
            "error: nokv-node needs Linux. This system can run the Python client and the command nokv; "
            "run nodes in a container, a virtual machine or WSL 2",
            file=sys.stderr,
        )
        sys.exit(EXIT_USAGE)
    from nokv.cli.node import main as run_node

    run_node()
