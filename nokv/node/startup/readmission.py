"""Readmits a store whose data are older than the state that its cluster has seen, for example after a virtual machine
was reset.

Such a store has lost votes that it gave and writes that it acknowledged. If it continued, it could help to elect a
leader that lacks acknowledged writes. So the manifest process detects the outdated data (nokv.manifest.stores.runs) and
ends the node's processes. The control plane's leader then removes the store's replicas from all regions in which the
other replicas are a majority. After that the node starts again with its old data, and the store gets new replicas.

- Nothing in the data directory is changed.
- A node stays stopped if another node runs with a copy of the same data.
"""

import select
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from nokv.node.admin import Address, AdminClient
from nokv.node.startup.joining import JoinError, ask_leader
from nokv.node.supervision.signals import SignalInbox
from nokv.proto.formats import NEWEST_FORMAT
from nokv.proto.frame import Kind, encode_body
from nokv.proto.stores import ReadmitReply, ReadmitRequest
from nokv.storage.datadir import read_join_record
from nokv.system import clocks

RETRY_S: Final = 1.0
"""Time between two requests to the control plane."""
NO_LEADER: Final = (
    "the control plane has no leader; if the disks of other stores were rolled back too, restore their newest images "
    "and restart their nodes; without newer images, stop all nodes and use nokv-node recover"
)
LOG_AGAIN_S: Final = 30.0
"""Time after which the same reason is logged again."""


def wait(
    run_dir: Path, token: bytes, admin: AdminClient, log: Callable[[str], None], on_wait: Callable[[int], None]
) -> int | None:
    """Wait until the store may take part again.

    Each start of a store has a run number (see `begin_start`). Returns the number that the next run number must exceed,
    or None if the node was told to stop.

    Args:
        token: identifies the run that has ended.
        on_wait: called before each request with the monotonic time in milliseconds.

    Raises:
        ProcessRefused: the store may never take part again, because another node runs with the same data (exit code
            8).
    """
    proof = read_join_record(run_dir)
    assert proof is not None, "the manifest writes it before it ends with this exit code"
    body = encode_body(ReadmitRequest(proof.store_id, proof.nonce, token, NEWEST_FORMAT))
    others = {info.id: Address(info.client_addr, info.server_key) for info in proof.stores if info.id != proof.store_id}
    logged = ""
    logged_s = 0.0
    with SignalInbox((signal.SIGTERM, signal.SIGINT)) as inbox:
        while not select.select((inbox,), (), (), RETRY_S)[0]:
            on_wait(clocks.monotonic_ms())
            try:
                reply = ask_leader(admin, others, Kind.READMIT_STORE, body, ReadmitReply)
                reason = reply.waiting_for
                if not reason:
                    return reply.count
            except JoinError as error:
                reason = f"{NO_LEADER} ({error})"
            if reason[: len(NO_LEADER)] != logged or time.monotonic() - logged_s >= LOG_AGAIN_S:
                logged = reason[: len(NO_LEADER)]
                logged_s = time.monotonic()
                log(f"this store waits until its old replicas are removed: {reason}")
    return None
