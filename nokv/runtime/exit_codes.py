"""Exit codes of all commands and processes, for scripts and service managers."""

from typing import Final

EXIT_FINE: Final = 0
EXIT_UNEXPECTED: Final = 1
EXIT_USAGE: Final = 2
EXIT_DEGRADED: Final = 3
"""The command has a result, but the cluster is degraded or a check failed."""
EXIT_UNREACHABLE: Final = 4
"""No reply arrived in time, or an address in the configuration does not belong to this machine."""
EXIT_CONFIG: Final = 5
EXIT_DATA_DIR: Final = 6
"""The data directory is in use, belongs to another node, has a newer format, or lacks data."""
EXIT_PORT: Final = 7
"""A port is in use or not allowed."""
EXIT_RETIRED: Final = 8
"""The store has left its cluster for good, or has lost the data that the cluster expects it to have."""
CHILD_OUTDATED: Final = 9
"""A manifest process exits with this code to tell its supervisor that the store's data is older than the state that the
cluster has recorded for it. No command returns this code."""
EXIT_DENIED: Final = 10
"""The permissions of the user do not allow the command."""
CHILD_OTHER_CODE: Final = 11
"""A process of a node exits with this code to tell its supervisor that other code was installed since the node started.
No command returns this code."""
EXIT_SALVAGED: Final = 12
"""A backup has skipped damaged data. It is usable, but may lack keys."""
EXIT_INTERRUPTED: Final = 130

MEANINGS: Final = {
    EXIT_FINE: "success",
    EXIT_UNEXPECTED: "unexpected error",
    EXIT_USAGE: "wrong arguments",
    EXIT_DEGRADED: "degraded, nothing found, or a check failed",
    EXIT_UNREACHABLE: "unreachable, or not in time",
    EXIT_CONFIG: "bad configuration",
    EXIT_DATA_DIR: "data directory in use, of another node, damaged, lost, or of another format",
    EXIT_PORT: "port taken or not allowed",
    EXIT_RETIRED: "the node has left the cluster for good, has lost its data, or has bootstrapped a second cluster",
    EXIT_DENIED: "permission denied",
    EXIT_SALVAGED: "the backup was written, but has skipped damaged data",
    EXIT_INTERRUPTED: "interrupted",
}
"""The description of each exit code in help texts and manual pages."""
