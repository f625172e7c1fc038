"""Stops a node that has bootstrapped a cluster alone, although it belongs to an existing one.

An empty data directory looks the same for a new node and for the first node of a grown cluster whose disk is not
mounted. Only the other nodes of that cluster know the difference, and they keep sending to this node. So a cluster of
one node is *on probation* until its first write, and joining counts as a write. Until then it has no other member, so a
message for this store proves that another cluster counts on it.

- The file PROBATION exists during this time. The first write removes it, and such a message renames it to REFUSED. The
  file system decides which comes first, also between several routers. So a node that has served a write never stops.
- The routers serve no client until running nodes have had the time to reconnect. The workers start meanwhile.
- REFUSED stays, because a container would be restarted, perhaps while the other nodes are down.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from nokv.config import NodeConfig
from nokv.proto.control import PeerHello
from nokv.proto.frame import DECODE_ERRORS, HEADER_BYTES, FrameError, Kind, split
from nokv.router.frames import hello_end
from nokv.runtime.exit_codes import EXIT_RETIRED
from nokv.runtime.files import sync_directory
from nokv.runtime.process import ProcessRefused
from nokv.system.paths import exists

PROBATION_FILE: Final = "PROBATION"
REFUSED_FILE: Final = "REFUSED"
HEARTBEAT_MS: Final = 200
"""Time that another node needs for its first message after it has reconnected."""

_READS: Final = frozenset(
    {
        *(Kind.HELLO, Kind.PING, Kind.TSO, Kind.ROUTES, Kind.STATUS, Kind.STORE_LIST, Kind.OPERATIONS, Kind.NOTE),
        *(Kind.SETTINGS, Kind.ACCESS, Kind.HOLD_SAFE_POINT),
        *(Kind.KV_GET, Kind.KV_BATCH_GET, Kind.KV_SCAN, Kind.KV_LOOKUP, Kind.KV_CHANGES, Kind.KV_AWAIT_CHANGE),
    }
)


def record_run(data_dir: Path, *, is_new: bool, previous_run: int, run: int) -> None:
    """Begin the probation of a new cluster, or continue it in this run. The file names its last run, because a version
    that ignores the file may have served writes since.

    Raises:
        OSError: the disk failed.
    """
    path = data_dir / PROBATION_FILE
    if is_new:
        path.write_text(f"{run:20}\n")
    elif exists(path) and path.read_bytes().strip() == b"%d" % previous_run:
        with open(path, "r+") as file:  # overwriting works on a full disk
            file.write(f"{run:20}\n")
    elif exists(path):
        path.unlink()


def refuse_second_cluster(data_dir: Path) -> None:
    """Raise ProcessRefused if the probation of this directory has failed."""
    if exists(data_dir / REFUSED_FILE):
        raise ProcessRefused(
            f"data directory {data_dir} was empty, so this node has bootstrapped a new cluster, but running nodes know "
            "it as a member of their cluster. It has served no write. Mount the disk with its data. If the data are "
            "lost, run `nokv-node decommission ID --force` in that cluster, empty the directory, and start this node "
            "with --join, on other ports while `nokv-node stores` lists the old node. For a new cluster, stop the old "
            "peers and empty the directory",
            EXIT_RETIRED,
        )


class Probation:
    """The probation, as one router sees it. Times are monotonic milliseconds."""

    def __init__(self, config: NodeConfig, now_ms: int) -> None:
        self._data_dir: Final = Path(config.node.data_dir)
        self._store_id: Final = config.node.store_id
        self.serves_at_ms: Final = now_ms + config.router.reconnect_ms_max + HEARTBEAT_MS
        self.is_active = any(exists(self._data_dir / name) for name in (PROBATION_FILE, REFUSED_FILE))

    def admits(self, message: bytes, now_ms: int) -> bool:
        """Whether a client's message may be served. A write ends the probation durably first."""
        if now_ms < self.serves_at_ms:
            return False
        with suppress(FrameError):
            if all(frame.kind in _READS for frame in split(message)):
                return True
        try:
            (self._data_dir / PROBATION_FILE).unlink(missing_ok=True)
            sync_directory(self._data_dir)
            self.is_active = exists(self._data_dir / REFUSED_FILE)
        except OSError:
            return False
        return not self.is_active

    def check_peer(self, message: bytes) -> None:
        """Raise ProcessRefused if a message of another node ends the probation."""
        try:
            hello = msgspec.msgpack.decode(message[HEADER_BYTES : hello_end(message)], type=PeerHello)
        except DECODE_ERRORS:
            return
        if hello.to_store_id != self._store_id or hello.store_id == self._store_id:
            return
        with suppress(FileNotFoundError):  # another router has served a write, or has renamed the file
            (self._data_dir / PROBATION_FILE).rename(self._data_dir / REFUSED_FILE)
            sync_directory(self._data_dir)
        refuse_second_cluster(self._data_dir)
        self.is_active = False
