"""Messages that read and change the settings of the cluster. nokv.settings.cluster has the rules."""

from typing import Any

from msgspec import Struct


class SettingsRequest(Struct, array_like=True, frozen=True):
    """Ask a node's manifest for the settings that the node uses."""


class SettingsReply(Struct, array_like=True, frozen=True):
    """The settings of a node by dotted path."""

    revision: int
    """The revision of the cluster records that the node has applied."""
    cluster: dict[str, Any]
    """The settings of the cluster, also those that this node overrides."""
    values: dict[str, Any]
    origins: dict[str, str]
    """Where each value comes from, such as "default", "nokv.toml" or "cluster"."""
    conflicts: tuple[str, ...] = ()
    """Why the node ignores some of its own settings, or some of the cluster's."""


class ChangeSettingsRequest(Struct, array_like=True, frozen=True):
    """Ask group 0's leader to change settings of the cluster, all or none. A value may be a text with a unit. None
    removes a setting. The reply is RecordsChanged."""

    changes: dict[str, bool | int | float | str | None]
