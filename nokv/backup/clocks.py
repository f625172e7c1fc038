"""Translates times from the clock of the backed-up cluster to the clock of the cluster that is restored.

Expiry times are on the oracle's clock. An oracle never goes back, so after a wall clock was set too far ahead, the
oracle stays ahead of the real time, perhaps by a year. So expiry times cannot be copied: the lead of each oracle over
its nodes' clocks must be taken into account.

- A backup has the oracle's time in `ts` and the time of the nodes' clocks in `made`. The difference is the lead.
- Real time that passes between backup and restore is subtracted from a value's time to live.
- A restored value never gets a longer time to live than it had left at the backup, even if a clock is wrong.
"""

from datetime import UTC, datetime
from typing import Final, NamedTuple

import nokv
from nokv.backup.errors import BackupDamagedError
from nokv.backup.index import BackupIndex
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.stats import WALL_OFF_MS_MAX
from nokv.system import clocks

MADE_FORMAT: Final = "%Y-%m-%dT%H:%M:%SZ"


class ClusterTime(NamedTuple):
    """A timestamp, and the time of the nodes' clocks when it was issued, in milliseconds since 1970."""

    ts: Ts
    wall_ms: int

    @property
    def lead_ms(self) -> int:
        """How far the oracle is ahead of the nodes' clocks."""
        return physical_ms(self.ts) - self.wall_ms

    @property
    def made(self) -> str:
        """The time of the nodes' clocks, in the text format of `BackupIndex.made`."""
        return datetime.fromtimestamp(self.wall_ms // 1000, UTC).strftime(MADE_FORMAT)


async def cluster_time(db: nokv.AsyncClient) -> ClusterTime:
    """Read the time of a cluster. If the oracle's node gives no status, this machine's clock is used instead of the
    nodes' clocks.

    Raises:
        nokv.NokvError: the cluster failed.
    """
    ts = Ts(await db.now())
    local_ms = clocks.wall_ms()
    try:
        nodes = [view.status for view in (await db.cluster.status()).nodes if view.status is not None]
    except nokv.PermissionDeniedError:
        nodes = []
    ahead_ms = max((node.oracle.ahead_ms for node in nodes if node.oracle.leading), default=None)
    return ClusterTime(ts, min(local_ms, physical_ms(ts)) if ahead_ms is None else physical_ms(ts) - ahead_ms)


def source_time_ms(index: BackupIndex, wall_ms: int) -> int:
    """The time that the oracle of the backup's cluster would show when the nodes' clocks show `wall_ms`.

    Raises:
        BackupDamagedError: `made` is not a time.
    """
    try:
        made = datetime.strptime(index.made, MADE_FORMAT).replace(tzinfo=UTC)
    except ValueError:
        raise BackupDamagedError(f"the index has the invalid time {index.made!r:.80} in `made`") from None
    backup_ms = physical_ms(Ts(index.ts))
    lead_ms = backup_ms - int(made.timestamp()) * 1000
    # A small lead is ignored, because it may be an error of measurement: `made` has only whole seconds, and may come
    # from the clock of the machine that ran the backup.
    return max(backup_ms, wall_ms + (lead_ms if lead_ms > WALL_OFF_MS_MAX else 0))
