"""The script `nokv-node`. Where nodes cannot run, or their packages are not installed, it prints the alternatives.

The scripts of existing editable installations import this module, so it keeps its name.
"""

import sys

from nokv.runtime.exit_codes import EXIT_USAGE
from nokv.system import support
lazy from nokv.cli.node import main as run_node


def main() -> None:
    """Console script."""
    if not support.can_run_nodes():
        refusal = (
            "error: nokv-node needs Linux. This system can run the Python client and the command nokv; "
            "run nodes in a container, a virtual machine or WSL 2"
        )
        print(support.with_remedy(refusal), file=sys.stderr)
        sys.exit(EXIT_USAGE)
    run_node()
