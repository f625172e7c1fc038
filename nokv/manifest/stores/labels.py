"""Keeps track of the labels of all stores, including the stores that are down.

A node announces its labels in each heartbeat, so a change needs only a restart of this node. The leader of group 0 also
writes them to a cluster record, so that a node that starts also learns the labels of stores that are down.

- The last heartbeat of a store takes precedence over the record.
- The record is written from SERVING_FORMAT on.
"""

from collections.abc import Mapping
from functools import lru_cache
from typing import Final

import msgspec

from nokv.control.replicated.state import ControlState
from nokv.control.stores.heartbeats import Heartbeats
from nokv.events import administration
from nokv.events.journal import Journal
from nokv.proto.formats import SERVING_FORMAT
from nokv.proto.frame import encode_body
from nokv.proto.ids import StoreId
from nokv.proto.labels import NO_LABELS, Labels, label_doubts
from nokv.proto.replication.cluster_records import ChangeRecords

RECORD: Final = "labels/stores"
"""The cluster record: a MessagePack map from store id to [zone, rack, host]. It exists only if a store has a label."""
RETRY_MS: Final = 1000
"""Time between two proposals of the record. Within this time the previous proposal is applied or lost."""


class StoreLabels:
    """The labels of the stores in the registry, as this node knows them. Times are monotonic milliseconds."""

    def __init__(self, state: ControlState, heartbeats: Heartbeats) -> None:
        self._state: Final = state
        self._heartbeats: Final = heartbeats
        self._next_command_ms = 0

    def of(self, store_id: StoreId) -> Labels:
        """The labels of one store."""
        seen = self._heartbeats.store(store_id)
        return self._recorded().get(store_id, NO_LABELS) if seen is None else seen.heartbeat.labels

    def all(self) -> dict[StoreId, Labels]:
        """The labels of each store that has not left. Empty if no store has a label."""
        found = {store.id: self.of(store.id) for store in self._state.stores()}
        return found if any(found.values()) else {}

    def zones(self) -> list[str]:
        """The zones that have a store, by name."""
        return sorted({labels.zone for labels in self.all().values() if labels.zone})

    def command(self, journal: Journal, now_ms: int) -> ChangeRecords | None:
        """The command that the leader should propose now, if the record is out of date."""
        if self._state.data_format < SERVING_FORMAT or now_ms < self._next_command_ms:
            return None
        labels = self.all()
        if labels == self._recorded():
            return None
        self._next_command_ms = now_ms + RETRY_MS
        for doubt in label_doubts(labels):
            journal.add(administration.LABELS_IMPLAUSIBLE, cause=doubt)
        return ChangeRecords(self._state.records.revision, {RECORD: encode_body(labels) if labels else None})

    def _recorded(self) -> Mapping[StoreId, Labels]:
        value = self._state.records.values.get(RECORD)
        return {} if value is None else _decode(value)


@lru_cache(maxsize=1)
def _decode(value: bytes) -> Mapping[StoreId, Labels]:
    return msgspec.msgpack.decode(value, type=dict[StoreId, Labels])
