"""The rules for raising the data format of the cluster (nokv.proto.formats).

A replica whose version of NoKV does not understand a log entry would silently differ from the other replicas. So the
format is raised only when such an older program can never run again.

1. Each store reports in its heartbeats which format it knows, and which format its data directory has.
2. An operator requests a format. If all stores know it and send heartbeats, the leader of group 0 asks them to record
   the format in their data directories. From then on an older program refuses to start there. SERVING_FORMAT needs no
   request: a node records it at its start, and asks the other stores to do the same.
3. When all directories have the format, the leader proposes RaiseFormat. The directories of a new cluster have the
   newest format from the beginning, so a new cluster skips step 2. While a founder has never started, the cluster gets
   only SERVING_FORMAT, because that founder may arrive with an older program.
4. Workers accept the requests of the format when their manifest has learned that it is recorded.

- The formats of directories and of the cluster never decrease. So an old report is still true, and a new leader or a
  repeated request can continue after any step.
- The new directory of a store with the setting `node.hold_data_format` gets only SERVING_FORMAT. So a new cluster with
  such a store needs step 2.
- Every store that has not left must have the format. This includes a store without replicas, because it may get
  replicas later.
- An older program cannot come back with another data directory, which would lack the raised format. Group 0 refuses to
  let it join, and refuses to readmit it with an older image of a disk. The nonces in the registry exclude a founder
  with a new directory.
"""

from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from nokv.control.stores.heartbeats import Heartbeats
from nokv.proto.errors import StoreRefused
from nokv.proto.formats import FIRST_FORMAT, NodeFormats
from nokv.proto.ids import StoreId
from nokv.proto.stores import StoreRefusalReason
from nokv.proto.vitals import ABSENT_MS

_NOT_REPORTED: Final = NodeFormats(known=0)


class Obstacles(Struct, frozen=True):
    """The stores that cannot raise their directories to a format now, by reason."""

    outdated: tuple[StoreId, ...]
    """Stores whose version does not know the format."""
    silent: tuple[StoreId, ...]
    """Stores that send no heartbeats."""
    starting: tuple[StoreId, ...]
    """Stores that have not reported yet which format they know."""

    def __bool__(self) -> bool:
        return bool(self.outdated or self.silent or self.starting)


def obstacles_to(
    data_format: int, stores: Iterable[StoreId], heartbeats: Heartbeats, *, since_ms: int, now_ms: int
) -> Obstacles:
    """The stores that keep the cluster below a format. `since_ms` is the time at which this process began to receive
    heartbeats."""
    outdated, silent, starting = (list[StoreId]() for _ in range(3))
    for store_id in stores:
        seen = heartbeats.store(store_id)
        formats, seen_ms = (_NOT_REPORTED, since_ms) if seen is None else (seen.heartbeat.node.formats, seen.seen_ms)
        if formats.directory >= data_format:
            continue
        if 0 < formats.highest < data_format:
            outdated.append(store_id)
        elif now_ms - seen_ms >= ABSENT_MS:
            silent.append(store_id)
        elif not formats.known:
            starting.append(store_id)
    return Obstacles(tuple(outdated), tuple(silent), tuple(starting))


def common_format(stores: Iterable[StoreId], heartbeats: Heartbeats) -> int:
    """The highest format that the directories of all these stores are known to have. `stores` must not be empty."""
    last_seen = map(heartbeats.store, stores)
    return min(FIRST_FORMAT if seen is None else seen.heartbeat.node.formats.directory for seen in last_seen)


def outdated_fault(store_id: StoreId, *, known: int, cluster: int) -> StoreRefused | None:
    """The reason why a node that knows the formats up to `known` may not enter the cluster, or None if it may."""
    if known >= cluster:
        return None
    text = f"the cluster has data format {cluster}, but this node knows only format {known}; install a newer nokv"
    return StoreRefused(store_id, int(StoreRefusalReason.OUTDATED), text)
