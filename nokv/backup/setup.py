"""cluster.json: the settings, users and roles of a backup's cluster, which a restore applies (setup_restore.py).

The setup has its own file, because older versions refuse unknown fields in the index. The keys can be restored without
it, but then nothing says whether access control has protected them. So access.json repeats this one fact.
"""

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
ACCESS_NAME: Final = "access.json"
SETUP_NAMES: Final = (SETUP_NAME, ACCESS_NAME)
_VERSIONS_WITHOUT_SETUP: Final = ("0.1.", "0.2.", "0.3.0.dev")


class Setup(Struct, frozen=True):
    """The content of the files."""

    access_enabled: bool
    """Has no default, so that a damaged file does not pass as that of an open cluster."""
    settings: dict[str, Any] | None = None
    """The settings that are stored in the control plane, or None if they could not be read."""
    policy: AccessPolicy | None = None
    """All users and roles, with the hashes of the passwords. None if the backup was made without them."""

    def write(self, directory: Location) -> None:
        """Replace the files durably. Raises OSError."""
        (directory / ACCESS_NAME).update(lambda _present: _encoded(Setup(self.access_enabled)))
        (directory / SETUP_NAME).update(lambda _present: _encoded(self))


def _encoded(setup: Setup) -> bytes:
    return msgspec.json.format(msgspec.json.encode(setup)) + b"\n"


async def setup_of(db: nokv.AsyncClient, *, with_users: bool | None = None) -> Setup:
    """The setup of a running cluster. By default it has the users if this user may read them. Raises NokvError."""
    settings = None
    # The settings stay unknown if the user lacks the permission monitor, or the nodes are too old for this request.
    with suppress(nokv.PermissionDeniedError, nokv.ProtocolError):
        settings = await db.cluster.settings()
    reply = await db.access.read()
    sees_users = own_rights(reply).gateway
    if with_users and not sees_users:
        raise nokv.PermissionDeniedError(
            "this user sees only itself: --with-users needs the permission gateway or admin"
        )
    return Setup(reply.policy.enabled, settings, reply.policy if sees_users and with_users is not False else None)


def read_setup(directory: Location, version: str) -> tuple[Setup, str]:
    """As much of a backup's setup as can be read, and the fault of cluster.json ("" if it has none). If both files are
    lost, the keys count as protected. `version` has made the backup.

    Raises:
        OSError: the storage failed.
    """
    faults: list[str] = []
    for name in SETUP_NAMES:
        try:
            content, _version = (directory / name).read()
            if content is not None:
                return msgspec.json.decode(content, type=Setup), "".join(faults)
            if version.startswith(_VERSIONS_WITHOUT_SETUP):
                return Setup(access_enabled=False), ""
            faults.append(f"{directory / name} is missing")
        except (msgspec.DecodeError, UnicodeDecodeError, BackupDamagedError, PermissionError) as error:
            faults.append(f"{directory / name} cannot be read ({error})")
    return Setup(access_enabled=True), faults[0]
