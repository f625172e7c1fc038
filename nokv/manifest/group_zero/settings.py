"""Keeps the effective settings of this node current. They combine the node's own settings with the settings of the
cluster (nokv.settings.cluster).

Only the manifest process combines the two. Workers and routers get the resulting values in its regular messages.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from nokv.config import ConfigError, NodeConfig
from nokv.control.state import ControlState
from nokv.proto.errors import InvalidArgument
from nokv.proto.settings import ChangeSettingsRequest, SettingsReply
from nokv.proto.stats import Problem
from nokv.settings.cluster import effective, record_changes, settings_in
from nokv.settings.values import flatten

SETTINGS_IGNORED: Final = "settings-ignored"
"""The kind of problem of a node whose own settings contradict those of the cluster."""

log: Final = logging.getLogger("nokv.manifest.settings")


class SettingsDriver:
    """The settings of this node."""

    def __init__(self, own: NodeConfig, state: ControlState, origins: Callable[[], Mapping[str, str]]) -> None:
        """`origins` returns where the node's own values come from."""
        self._state: Final = state
        self._read_origins: Final = origins
        self._own = own
        self._origins = origins()
        self._records = state.records
        self._cluster = settings_in(state.records)
        self.current = effective(own, self._origins, self._cluster)

    def set_own(self, own: NodeConfig) -> None:
        """Use the node's own settings after a reload."""
        self._own, self._origins = own, self._read_origins()
        self.current = effective(own, self._origins, self._cluster)

    def follow_cluster(self) -> bool:
        """Take over a change of the cluster's settings. Returns whether there was one."""
        if self._records is self._state.records:
            return False
        self._records = self._state.records
        cluster = settings_in(self._records)
        if cluster == self._cluster:
            return False
        before = flatten(self.current.config)
        self._cluster, self.current = cluster, effective(self._own, self._origins, cluster)
        for path, value in flatten(self.current.config).items():
            if value != before[path]:
                log.info("%s is %r (%s), was %r", path, value, self.current.origins[path], before[path])
        return True

    def problems(self) -> list[Problem]:
        """The conflicts between the settings of this node and of the cluster."""
        store_id = self._own.node.store_id
        remedy = "remove the node's own setting, or change that of the cluster: nokv-node config show --cluster"
        return [Problem(SETTINGS_IGNORED, f"on node {store_id}, {text}", remedy) for text in self.current.conflicts]

    def reply(self) -> SettingsReply:
        """Answer a SettingsRequest."""
        now = self.current
        return SettingsReply(self._records.revision, self._cluster, flatten(now.config), now.origins, now.conflicts)

    def changes(
        self, request: ChangeSettingsRequest, zones: Sequence[str]
    ) -> dict[str, bytes | None] | InvalidArgument:
        """The cluster records that a request changes, or its refusal. `zones` lists the zones that have a store."""
        zone = request.changes.get("schedule.leader_zone")
        if zone and zone not in zones:
            known = f"the zones are {', '.join(zones)}" if zones else "start the nodes with --label zone=NAME"
            return InvalidArgument("schedule.leader_zone", f"no node is in zone {zone!r:.80}; {known:.800}")
        try:
            return record_changes(self._own, self._state.records, request.changes)
        except ConfigError as error:
            return InvalidArgument(error.path[:200], error.reason[:1000])
