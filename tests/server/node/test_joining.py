"""How a node joins a cluster: which stores it asks, when it tries again, when it gives up, and what it stores."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from nokv.config import ConfigError, NodeConfig, NodeSection
from nokv.node.admin import Address, AdminError, AdminRequest
from nokv.node.startup import joining
from nokv.proto.control import RoutesReply, StatusReply
from nokv.proto.errors import ClusterMismatch, ErrorDetail, NotLeader, ServerIsBusy, StoreRefused
from nokv.proto.frame import Kind
from nokv.proto.ids import ClusterId, RegionId, StoreId
from nokv.proto.stores import JoinReply, JoinRequest, StoreRefusalReason, StoresReply, StoreState, StoreView
from nokv.runtime.exit_codes import EXIT_CONFIG, EXIT_DATA_DIR, EXIT_UNREACHABLE
from nokv.runtime.process import ProcessRefused
from nokv.settings.values import DEFAULT_ORIGIN
from nokv.storage.datadir import DataDir, DirectoryKind, JoinRecord, inspect, read_join_record, write_join_record
from tests.server.control.builders import region, store
from tests.server.status.node_maker import node_status

STORES = (store(1), store(2), store(3))
NOT_LEADER = NotLeader(RegionId(0), StoreId(3))


class Cluster:
    """Stands in for an AdminClient. Store 3 leads group 0, and the others know that."""

    def __init__(self, *answers: ErrorDetail | str) -> None:
        """`answers`: the first answers of the leader; a text means that it does not answer. After that it accepts the
        store."""
        self.answers = list(answers)
        self.asked: list[str] = []
        self.requests: list[JoinRequest] = []
        self.reachable = True
        self.data_format = 1

    def routes(self, address: Address, *, timeout_ms: int) -> RoutesReply:
        self.asked.append(f"routes {address.host_port}")
        if not self.reachable:
            raise AdminError(f"no answer from {address.host_port}")
        return RoutesReply(ClusterId(77), STORES, ())

    def request(self, request: AdminRequest, _reply: type[Any], *, timeout_ms: int) -> JoinReply:
        assert request.kind == Kind.JOIN
        self.asked.append(request.address.host_port)
        if request.address.host_port != STORES[2].client_addr:
            raise AdminError("refused", NOT_LEADER)
        self.requests.append(msgspec.msgpack.decode(request.body, type=JoinRequest))
        if self.answers:
            answer = self.answers.pop(0)
            raise AdminError("refused", answer) if not isinstance(answer, str) else AdminError(answer)
        return JoinReply(StoreId(42), STORES, region(1), self.data_format)


@pytest.fixture
def data(tmp_path: Path) -> Any:
    """An empty data directory."""
    opened = DataDir.open(tmp_path / "data", new_format=1)
    yield opened
    opened.close()


@pytest.fixture
def join(data: DataDir, monkeypatch: pytest.MonkeyPatch) -> Callable[..., JoinRecord]:
    """A function that joins through the stand-in, without waiting between attempts."""
    monkeypatch.setattr(joining, "RETRY_S", 0.0)
    monkeypatch.setattr(joining, "JOIN_TIMEOUT_S", 0.05)

    def run(cluster: Cluster, target: str = "127.0.0.1:7010", own_id: int = 0) -> JoinRecord:
        config = NodeConfig(node=NodeSection(join=target))
        admin: Any = cluster
        return joining.join(config, data, admin, server_key="", own_id=StoreId(own_id), log=lambda _text: None)

    return run


def test_the_leader_is_found_through_any_node_and_its_reply_is_stored(
    join: Callable[..., JoinRecord], data: DataDir
) -> None:
    cluster = Cluster()
    record = join(cluster)
    assert cluster.asked == ["routes 127.0.0.1:7010", STORES[0].client_addr, STORES[2].client_addr]
    assert (record.cluster_id, record.store_id, record.stores) == (77, 42, STORES)
    assert read_join_record(data.path) == record and record.complete


@pytest.mark.parametrize("data_format", [1, 2, 3, 4])
def test_the_directory_gets_the_format_of_the_cluster(
    join: Callable[..., JoinRecord], data: DataDir, data_format: int
) -> None:
    cluster = Cluster()
    cluster.data_format = data_format
    join(cluster)
    assert cluster.requests[0].known_format == 8
    assert inspect(data.path, DirectoryKind.NODE).format == data_format


def test_retries_use_the_same_nonce(join: Callable[..., JoinRecord], data: DataDir) -> None:
    silent = Cluster("no answer", ServerIsBusy("electing"), "no answer")
    assert join(silent).complete
    assert len({request.nonce for request in silent.requests}) == 1
    assert len(silent.requests) == 4


def test_the_nonce_survives_a_crash(join: Callable[..., JoinRecord], data: DataDir) -> None:
    write_join_record(data.path, JoinRecord(b"x" * 16))
    cluster = Cluster()
    join(cluster)
    assert cluster.requests[0].nonce == b"x" * 16


@pytest.mark.parametrize(
    ("detail", "words"),
    [
        (StoreRefused(StoreId(2), StoreRefusalReason.ID_TAKEN, "there is another store 2"), "there is another store 2"),
        (
            StoreRefused(StoreId(0), StoreRefusalReason.ADDRESS_TAKEN, "store 2 is there"),
            "store 2 is there; .* disk not mounted",
        ),
        (ClusterMismatch(77, 78), "leads to cluster 77, but cluster 78 is expected"),
    ],
)
def test_a_permanent_refusal_ends_the_start_at_once(
    join: Callable[..., JoinRecord], detail: ErrorDetail, words: str
) -> None:
    cluster = Cluster(detail)
    with pytest.raises(ProcessRefused, match=words) as caught:
        join(cluster)
    assert caught.value.exit_code == EXIT_CONFIG
    assert len(cluster.requests) == 1


def test_without_an_answer_joining_fails(join: Callable[..., JoinRecord], data: DataDir) -> None:
    cluster = Cluster()
    cluster.reachable = False
    with pytest.raises(ProcessRefused, match=r"this node cannot join through 127\.0\.0\.1:7010") as caught:
        join(cluster)
    assert caught.value.exit_code == EXIT_UNREACHABLE
    record = read_join_record(data.path)
    assert record is not None and not record.complete


def test_node_join_can_be_a_client_url(join: Callable[..., JoinRecord]) -> None:
    cluster = Cluster()
    join(cluster, "nokv://10.0.0.1:7000,10.0.0.2?cluster_id=77", own_id=9)
    assert cluster.asked[0] == "routes 10.0.0.1:7000"
    assert (cluster.requests[0].cluster_id, cluster.requests[0].store.id) == (77, 9)
    with pytest.raises(ConfigError, match=r"node\.join"):
        join(Cluster(), "http://x")


def test_only_a_start_without_data_joins(data: DataDir) -> None:
    config = NodeConfig(node=NodeSection(join="127.0.0.1:7010"))
    no_admin: Any = None
    assert not joining.must_join(NodeConfig(), data, no_admin)
    assert joining.must_join(config, data, no_admin)
    write_join_record(data.path, JoinRecord(b"x" * 16))
    assert joining.must_join(config, data, no_admin)
    with pytest.raises(ProcessRefused, match="give --join again"):
        joining.must_join(NodeConfig(), data, no_admin)
    write_join_record(data.path, JoinRecord(b"x" * 16, ClusterId(77), StoreId(42), STORES, region(1)))
    assert not joining.must_join(config, data, no_admin)


def test_a_founded_store_can_have_node_join_but_cannot_join_another_cluster(data: DataDir) -> None:
    """With this setting, the store is not founded again if its data are missing one day."""
    part = DataDir.open(data.manifest(), DirectoryKind.MANIFEST)
    part.claim(ClusterId(7), StoreId(1))
    part.close()

    def needed(join: str, *answers: StatusReply | AdminError) -> bool:
        class Others:
            """Stands in for an AdminClient."""

            def request_all(
                self, requests: dict[str, AdminRequest], _reply: type[Any], *, timeout_ms: int
            ) -> dict[str, Any]:
                return dict(zip(requests, answers, strict=True))

        others: Any = Others()
        return joining.must_join(NodeConfig(node=NodeSection(join=join)), data, others)

    ours, silence = StatusReply(node_status(2)), AdminError("no answer")
    theirs = StatusReply(msgspec.structs.replace(ours.node, cluster_id=ClusterId(8)))
    assert not needed("h:1,h:2", silence, ours)
    assert not needed("h:1,h:2", ours, theirs), "another node has the address of a former one"
    assert not needed("h:1,h:2", silence, silence), "a whole cluster starts"
    for join, answer in (("h:1", theirs), ("nokv://h:1?cluster_id=8", silence)):
        with pytest.raises(ProcessRefused, match="store 1 of cluster 7") as caught:
            needed(join, answer)
        assert caught.value.exit_code == EXIT_DATA_DIR


def test_later_starts_use_the_assigned_store_id() -> None:
    record = JoinRecord(b"x" * 16, ClusterId(77), StoreId(42), STORES, region(1))
    found = joining.with_assigned_id(NodeConfig(), {"node.store_id": DEFAULT_ORIGIN}, record)
    assert found.node.store_id == 42
    given = joining.with_assigned_id(NodeConfig(), {"node.store_id": "flag"}, record)
    assert given.node.store_id == 1, "the data directory refuses another id later"
    assert joining.with_assigned_id(NodeConfig(), {"node.store_id": DEFAULT_ORIGIN}, None).node.store_id == 1


def test_a_store_that_has_lost_its_data_is_not_founded_again(data: DataDir) -> None:
    config = NodeConfig(node=NodeSection(store_id=2))
    asked: list[set[int]] = []

    def found(*answers: StoresReply | AdminError) -> None:
        class Others:
            """Stands in for an AdminClient."""

            def request_all(
                self, requests: dict[int, AdminRequest], _reply: type[Any], *, timeout_ms: int
            ) -> dict[int, Any]:
                asked.append(set(requests))
                return dict(zip(requests, answers, strict=True))

        others: Any = Others()
        joining.refuse_lost_store(config, data, others, STORES)

    view = StoreView(STORES[1], StoreState.UP, -1, 1, 0, "voter")
    silence = AdminError("no answer")
    found(silence, silence)
    found(silence, StoresReply((view,)))  # listed without data: this is its first start, however late
    with pytest.raises(ProcessRefused, match="decommission") as caught:
        found(silence, StoresReply((msgspec.structs.replace(view, had_data=True),)))
    assert caught.value.exit_code == EXIT_DATA_DIR
    assert asked == [{1, 3}] * 3
    part = DataDir.open(data.manifest(), DirectoryKind.MANIFEST)
    part.claim(ClusterId(77), StoreId(2))
    part.close()
    found()
    assert len(asked) == 3, "a later start asks no store"
