"""`nokv-node debug key` finds what a killed node has in its log and not yet in its database."""

from pathlib import Path

import pytest

from nokv.cli.doctor.dump import key_dump
from nokv.proto.frame import Kind, encode, encode_body
from nokv.proto.ids import Incarnation, RegionId, Ts, ts_of
from nokv.proto.kv import (
    AtomicOp,
    AtomicRequest,
    DeleteRangeRequest,
    KvRequest,
    Mutation,
    MutationOp,
    OnePhaseRequest,
)
from nokv.proto.region import RegionEpoch
from nokv.proto.replication.command import COMMANDS, Origin, encode_commands
from nokv.storage.disk import RealDisk
from nokv.storage.raft_log import RaftLog
from nokv.storage.wal.log import Wal
from tests.server.storage.logs import entry, hard_state, save

EPOCH = RegionEpoch(1, 1)
TS = ts_of(1_700_000_000_000)


def write_log(node: Path, commands: list[tuple[Kind, KvRequest]], *, committed: int) -> None:
    """Append a log entry for each command, as a node that was killed right afterwards."""
    wal = Wal(RealDisk(node / "worker-00" / "wal"))
    log = RaftLog(wal, RegionId(1))
    origin = Origin(COMMANDS, Incarnation(1), 1, 1, 1, Ts(0))
    log.append(
        [
            entry(index, data=encode_commands(origin, [(TS + index, encode(kind, 1, 1, encode_body(body)))]))
            for index, (kind, body) in enumerate(commands, 1)
        ]
    )
    log.set_hard_state(hard_state(1, commit=committed))
    save(wal)


def test_a_key_that_is_only_in_the_log_is_found(node: Path) -> None:
    put = OnePhaseRequest(
        EPOCH, (Mutation(MutationOp.PUT, b"other", b"key"), Mutation(MutationOp.PUT, b"key", b"1")), TS
    )
    add = AtomicRequest(EPOCH, AtomicOp.APPEND, b"key", b"2", TS)
    write_log(node, [(Kind.KV_ONE_PHASE, put), (Kind.KV_ATOMIC, add)], committed=1)
    _region, versions = key_dump(node, b"key")
    assert [(one.family, one.ts, one.what) for one in versions] == [
        ("log", TS + 2, 'APPEND "2" by KV_ATOMIC, in log entry 2, not known to be committed'),
        ("log", TS + 1, 'PUT value "1" by KV_ONE_PHASE, in log entry 1, committed'),
    ]


def test_without_a_log_the_database_is_shown(node: Path) -> None:
    assert key_dump(node, b"key")[1] == []


@pytest.mark.parametrize(("key", "found"), [(b"a", 0), (b"b", 1), (b"c", 0)])
def test_a_deleted_range_concerns_the_keys_in_it(node: Path, key: bytes, found: int) -> None:
    write_log(node, [(Kind.KV_DELETE_RANGE, DeleteRangeRequest(EPOCH, b"b", b"c", TS, 10))], committed=1)
    _region, versions = key_dump(node, key)
    assert len(versions) == found
