"""Changes of settings, users and the data format, and the founding of a cluster.

An event that can name a user has no `kind`, because the status page knows no access control.
"""

from functools import partial
from typing import Final

from nokv.events.journal import EventType

_settings: Final = partial(EventType, logger="nokv.manifest.settings")
_access: Final = partial(EventType, logger="nokv.access")
_manifest: Final = partial(EventType, logger="nokv.manifest")

CHANGE_REQUESTED: Final = _access("change_requested", "info", "a client at {address} requests {request}")
ADMIN_REQUEST: Final = _access("admin_request", "info", "{by} requests {request} in region {region}{arguments}")
ACCESS_CHANGED: Final = _access("access_changed", "info", "{change} (revision {revision})")

SETTING_SET: Final = _settings("cluster_setting_set", "info", "{by} has set {setting} to {value!r} for the cluster")
SETTING_UNSET: Final = _settings("cluster_setting_unset", "info", "{by} has unset {setting} for the cluster")
SETTING_APPLIED: Final = _settings(
    "cluster_setting_applied", "info", "{setting} is {value!r} ({origin}), was {before!r}", kind="setting"
)

FORMAT_REQUESTED: Final = _manifest(
    "data_format_requested", "info", "the cluster begins to raise its data format to {data_format} for {by}: {cause}"
)
DIRECTORY_RAISED: Final = _manifest(
    "directory_format_raised",
    "info",
    "the data directory is raised from data format {before} to {data_format}",
    kind="format",
)
FORMAT_RAISED: Final = _manifest(
    "data_format_raised", "info", "the data format of the cluster has risen to {data_format}", kind="format"
)
FORMAT_BLOCKED: Final = _manifest("data_format_blocked", "warning", "{cause}; {remedy}")

FOUNDERS_AWAITED: Final = _manifest("founders_awaited", "warning", "{cause}; {remedy}")
FOUNDED: Final = _manifest("cluster_founded", "info", "the cluster is bootstrapped")
FOUNDED_TWICE: Final = _manifest("cluster_founded_twice", "error", "{cause}; {remedy}")
LABELS_IMPLAUSIBLE: Final = _manifest("labels_implausible", "warning", "{cause}")
