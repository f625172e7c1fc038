"""The files and limits with which worker and manifest processes start."""

from pathlib import Path

import pytest

from nokv.config import LimitsSection, NodeConfig, NodeSection
from nokv.mvcc.validate import validate
from nokv.proto.errors import LimitExceeded
from nokv.proto.ids import LATEST, Ts
from nokv.proto.kv import BatchGetRequest, Mutation, MutationOp, OnePhaseRequest
from nokv.proto.region import FIRST_EPOCH
from nokv.storage.datadir import DirectoryKind
from nokv.storage.wal.segments import segment_name
from nokv.workers.admission import mvcc_limits
from nokv.workers.process_setup import open_part


def test_mvcc_limits_are_taken_from_the_settings_of_the_same_name() -> None:
    limits = mvcc_limits(NodeConfig(limits=LimitsSection(batch_keys_max=2, txn_keys_max=3)))
    keys = (b"a", b"b", b"c", b"d")

    def refusal_of_write(count: int) -> object:
        mutations = tuple(Mutation(MutationOp.PUT, key, b"v") for key in keys[:count])
        return validate(OnePhaseRequest(FIRST_EPOCH, mutations, Ts(1), True), limits)

    def refusal_of_read(count: int) -> object:
        return validate(BatchGetRequest(FIRST_EPOCH, keys[:count], LATEST), limits)

    assert [refusal_of_write(3), refusal_of_write(4)] == [None, LimitExceeded("txn_keys_max", 3, 4)]
    assert [refusal_of_read(2), refusal_of_read(3)] == [None, LimitExceeded("batch_keys_max", 2, 3)]


def test_an_incomplete_log_end_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """No acknowledged write is missing. The log message helps to find a write that was not acknowledged."""
    config = NodeConfig(node=NodeSection(data_dir=str(tmp_path)))

    def start_and_stop(*, make: bool = False) -> None:
        opened = open_part(config, "worker-00", DirectoryKind.WORKER, make=make)
        opened.wal.close()
        opened.engine.close()
        opened.directory.close()

    start_and_stop(make=True)
    assert caplog.text == ""
    with (tmp_path / "worker-00" / "wal" / segment_name(1)).open("ab") as file:
        file.write(bytes(700))
    start_and_stop()
    assert "removed the last 700 bytes" in caplog.text
