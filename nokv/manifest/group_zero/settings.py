"""Keeps the effective settings of this node current. They combine the node's own settings with the settings of the
cluster (nokv.settings.cluster).

Only the manifest process combines the two. Workers and routers get the resulting values in its regular messages.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from nokv.config import ConfigError, NodeConfig
from nokv.control.replicated.state import ControlState
from nokv.events import administration
from nokv.events.journal import Journal
from nokv.manifest.client_handlers import ClientCall, Handler, Handlers, RecordChange
from nokv.proto.errors import InvalidArgument
from nokv.proto.frame import Kind
from nokv.proto.settings import ChangeSettingsRequest, SettingsReply, SettingsRequest
from nokv.proto.stats import Problem
from nokv.settings.cluster import effective, record_changes, settings_in
from nokv.settings.values import flatten

SETTINGS_IGNORED: Final = "settings-ignored"
"""The kind of problem of a node whose own settings contradict those of the cluster."""
PROPOSALS_MAX: Final = 64
"""The most proposed changes whose authors are remembered. Of the changes of one revision, only one takes effect."""


class SettingsDriver:
    """The settings of this node."""

    def __init__(
        self,
        own: NodeConfig,
        state: ControlState,
        journal: Journal,
        origins: Callable[[], Mapping[str, str]],
        zones: Callable[[], Sequence[str]],
    ) -> None:
        """`origins` returns where the node's own values come from, and `zones` the zones that have a store."""
        self._state: Final = state
        self._journal: Final = journal
        self._read_origins: Final = origins
        self._zones: Final = zones
        self._own = own
        self._origins = origins()
        self._records = state.records
        self._cluster = settings_in(state.records)
        self._proposals: Final[deque[tuple[str, dict[str, object]]]] = deque(maxlen=PROPOSALS_MAX)
        """For each change that this node has proposed since `_records`: its author, and the resulting settings."""
        self.current = effective(own, self._origins, self._cluster)

    def set_own(self, own: NodeConfig) -> None:
        """Use the node's own settings after a reload."""
        self._own, self._origins = own, self._read_origins()
        self.current = effective(own, self._origins, self._cluster)

    def proposed(self, changes: Mapping[str, bytes | None], by: str) -> None:
        """Remember the author of a change, to log the change if it takes effect."""
        self._proposals.append((by, settings_in(self._state.records.changed(changes))))

    def follow_cluster(self) -> bool:
        """Take over a change of the cluster's settings. Returns whether there was one."""
        if self._records is self._state.records:
            return False
        self._records = self._state.records
        cluster = settings_in(self._records)
        authors = [by for by, result in self._proposals if result == cluster]
        self._proposals.clear()
        if cluster == self._cluster:
            return False
        if authors:
            self._log_author(authors[0], cluster)

        before = flatten(self.current.config)
        self._cluster, self.current = cluster, effective(self._own, self._origins, cluster)
        for path, value in flatten(self.current.config).items():
            if value != before[path]:
                origin = self.current.origins[path]
                self._journal.add(
                    administration.SETTING_APPLIED, setting=path, value=value, origin=origin, before=before[path]
                )
        return True

    def _log_author(self, by: str, cluster: Mapping[str, object]) -> None:
        for path in sorted({*self._cluster, *cluster}):
            if path not in cluster:
                self._journal.add(administration.SETTING_UNSET, by=by, setting=path)
            elif cluster[path] != self._cluster.get(path):
                self._journal.add(administration.SETTING_SET, by=by, setting=path, value=cluster[path])

    def problems(self) -> list[Problem]:
        """The conflicts between the settings of this node and of the cluster."""
        store_id = self._own.node.store_id
        remedy = "remove the node's own setting, or change that of the cluster: nokv-node config show --cluster"
        return [Problem(SETTINGS_IGNORED, f"on node {store_id}, {text}", remedy) for text in self.current.conflicts]

    def client_handlers(self) -> Handlers:
        """See Service."""
        return {
            Kind.SETTINGS: Handler(SettingsRequest, self._show),
            Kind.CHANGE_SETTINGS: Handler(ChangeSettingsRequest, self._change),
        }

    def _show(self, _call: ClientCall, _request: SettingsRequest) -> SettingsReply:
        now = self.current
        return SettingsReply(self._records.revision, self._cluster, flatten(now.config), now.origins, now.conflicts)

    def _change(self, _call: ClientCall, request: ChangeSettingsRequest) -> RecordChange:
        return RecordChange(self._changed_records(request))

    def _changed_records(self, request: ChangeSettingsRequest) -> dict[str, bytes | None] | InvalidArgument:
        """The cluster records that a request changes, or its refusal."""
        zones = self._zones()
        zone = request.changes.get("schedule.leader_zone")
        if zone and zone not in zones:
            known = f"the zones are {', '.join(zones)}" if zones else "start the nodes with --label zone=NAME"
            return InvalidArgument("schedule.leader_zone", f"no node is in zone {zone!r:.80}; {known:.800}")
        try:
            return record_changes(self._own, self._state.records, request.changes)
        except ConfigError as error:
            return InvalidArgument(error.path[:200], error.reason[:1000])
