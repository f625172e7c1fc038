"""A node whose store has outdated data waits until the leader of group 0 readmits it."""

from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from nokv.node.admin import AdminClient
from nokv.node.startup import readmission
from nokv.proto.errors import StoreRefused
from nokv.proto.formats import NEWEST_FORMAT
from nokv.proto.frame import Frame, Kind
from nokv.proto.ids import ClusterId, StoreId
from nokv.proto.stores import ReadmitReply, ReadmitRequest, StoreInfo, StoreRefusalReason
from nokv.runtime.exit_codes import EXIT_RETIRED
from nokv.runtime.process import ProcessRefused
from nokv.storage.datadir import JoinRecord, write_join_record
from tests.cli.fake_node import Answer, FakeNode

NONCE = b"n" * 16


@pytest.fixture
def leader() -> Iterator[FakeNode]:
    """The leader of group 0, on store 1."""
    fake = FakeNode()
    yield fake
    fake.close()


def wait(leader: FakeNode, run_dir: Path, said: list[str]) -> int | None:
    stores = tuple(StoreInfo(StoreId(at), leader.address, leader.address) for at in (1, 3))
    write_join_record(run_dir, JoinRecord(NONCE, ClusterId(7), StoreId(3), stores))
    with AdminClient() as admin:
        return readmission.wait(run_dir, b"run", admin, said.append, lambda _now_ms: None)


def test_the_node_starts_again_when_its_old_replicas_are_removed(
    leader: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(readmission, "RETRY_S", 0.01)
    asked: list[ReadmitRequest] = []

    def answer(request: Frame) -> Answer:
        assert request.kind == Kind.READMIT_STORE
        asked.append(msgspec.msgpack.decode(request.body, type=ReadmitRequest))
        return ReadmitReply(5, "2 replicas" if len(asked) < 3 else "")

    leader.other, said = answer, list[str]()
    assert wait(leader, tmp_path, said) == 5
    assert asked == [ReadmitRequest(StoreId(3), NONCE, b"run", NEWEST_FORMAT)] * 3
    assert len(said) == 1 and "2 replicas" in said[0]


def test_a_copy_of_a_running_store_never_starts_again(leader: FakeNode, tmp_path: Path) -> None:
    leader.refusal = StoreRefused(
        StoreId(3), StoreRefusalReason.COPIED, "another node runs as store 3 with the same data"
    )
    with pytest.raises(ProcessRefused, match="another node runs as store 3") as refused:
        wait(leader, tmp_path, [])
    assert refused.value.exit_code == EXIT_RETIRED
