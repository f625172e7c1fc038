"""cluster.json: how the cluster of a backup was set up. A restore applies it on request (setup_restore.py), and
otherwise warns of what the new cluster lacks. Above all, keys that access rights have protected must not become
readable unnoticed.

The setup has its own file, because older versions refuse unknown fields in the index. A backup is complete even without
this file.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import msgspec
from msgspec import Struct

import nokv
from nokv.access.rights import own_rights
from nokv.backup.errors import BackupDamagedError
from nokv.backup.locations.location import Location
from nokv.proto.access import AccessPolicy

SETUP_NAME: Final = "cluster.json"


class Setup(Struct, frozen=True):
    """The content of the file."""

    access_enabled: bool = False
    settings: dict[str, Any] | None = None
    """The settings that are stored in the control plane, or None if they could not be read."""
    policy: AccessPolicy | None = None
    """All users and roles, with the hashes of the passwords. None if the backup was made without --with-users."""

    def make_directory(self, path: Location) -> None:
        """Create the directory of a backup unless it exists. Raises OSError.

        If access rights protect the keys, or the backup contains users, only the owner can access the new directory.
        """
        path.make(private=self.access_enabled or self.policy is not None)

    def write(self, directory: Location) -> None:
        """Replace the file durably. Raises OSError."""
        (directory / SETUP_NAME).update(lambda _present: msgspec.json.format(msgspec.json.encode(self)) + b"\n")


async def setup_of(db: nokv.AsyncClient, *, with_users: bool = False) -> Setup:
    """The setup of a running cluster. Raises NokvError."""
    settings = None
    # The settings stay unknown if the user lacks the right monitor, or the nodes are too old for this request.
    with suppress(nokv.PermissionDeniedError, nokv.ProtocolError):
        settings = await db.cluster.settings()
    reply = await db.access.read()
    if with_users and not own_rights(reply).gateway:
        raise nokv.PermissionDeniedError("this user sees only itself: --with-users needs the right gateway or admin")
    return Setup(reply.policy.enabled, settings, reply.policy if with_users else None)


def read_setup(directory: Location) -> Setup:
    """The setup in a backup. Returns an empty Setup if the file is missing. Raises BackupDamagedError and OSError."""
    content, _version = (directory / SETUP_NAME).read()
    try:
        return Setup() if content is None else msgspec.json.decode(content, type=Setup)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise BackupDamagedError(f"{directory / SETUP_NAME}: {error}") from error


def restore_warnings(directory: Location, target: Setup) -> Iterator[str]:
    """Warnings about access rights and settings that `target` lacks. A damaged file does not prevent a restore."""
    try:
        source = read_setup(directory)
    except (OSError, BackupDamagedError) as error:
        yield f"{directory / SETUP_NAME} cannot be read ({error}): check the access rights and settings of this cluster"
        return
    if source.access_enabled and not target.access_enabled:
        remedy = "Give --with-users" if source.policy else "Add the users, and run `nokv-node access enable`"
        yield (
            "the backup's cluster had access rights enabled, and this cluster has not: every client that can connect "
            f"may read and change the restored keys. {remedy}"
        )
    if source.settings and target.settings is not None:
        lacking = [
            f"{path} {json.dumps(value)}" for path, value in source.settings.items() if path not in target.settings
        ]
        if lacking:
            yield (
                f"the backup's cluster had settings that this cluster lacks: {', '.join(lacking)}. "
                "Give --with-settings, or use `nokv-node config set --cluster`"
            )
