"""cluster.json: how the cluster of a backup was set up. A restore writes only keys, so it warns of what the new cluster
lacks; above all, keys that access rights have protected must not become readable unnoticed.

The file lies beside the index, because older versions refuse unknown fields there. A backup without it is complete.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Struct

import nokv
from nokv.runtime.files import replace_file

SETUP_NAME: Final = "cluster.json"


class Setup(Struct, frozen=True):
    """The content of the file."""

    access_enabled: bool = False
    settings: dict[str, Any] | None = None
    """The settings that are stored in the control plane. None: unknown."""

    def make_directory(self, path: Path) -> None:
        """Create the directory of a backup unless it exists. Protected keys are for its owner only. Raises OSError."""
        path.mkdir(0o700 if self.access_enabled else 0o777, parents=True, exist_ok=True)

    def write(self, directory: Path) -> None:
        """Replace the file durably. Raises OSError."""
        replace_file(directory / SETUP_NAME, msgspec.json.format(msgspec.json.encode(self)) + b"\n")


async def setup_of(db: "nokv.AsyncClient") -> Setup:
    """The setup of a running cluster. Raises NokvError."""
    settings = None
    with suppress(nokv.PermissionDeniedError, nokv.ProtocolError):  # the user may not monitor, or the nodes are older
        settings = await db.cluster.settings()
    return Setup((await db.access.policy()).enabled, settings)


def restore_warnings(directory: Path, target: Setup) -> Iterator[str]:
    """Warnings about access rights and settings that `target` lacks. A damaged file does not prevent a restore."""
    try:
        source = msgspec.json.decode((directory / SETUP_NAME).read_bytes(), type=Setup)
    except FileNotFoundError:
        return
    except (OSError, msgspec.DecodeError, UnicodeDecodeError) as error:
        yield f"{directory / SETUP_NAME} cannot be read ({error}): check the access rights and settings of this cluster"
        return
    if source.access_enabled and not target.access_enabled:
        yield (
            "the backup's cluster had access rights enabled, and this cluster has not: every client that can connect "
            "may read and change the restored keys. Backups have no users: add them, and run `nokv-node access enable`"
        )
    if source.settings and target.settings is not None:
        lacking = [
            f"{path} {json.dumps(value)}" for path, value in source.settings.items() if path not in target.settings
        ]
        if lacking:
            yield (
                f"the backup's cluster had settings that this cluster lacks: {', '.join(lacking)}. "
                "A restore does not set them; `nokv-node config set --cluster` does"
            )
