"""`nokv-node ctl`: the rows of its list of operations, its arguments, blocked nodes, and the data format."""

import json
from collections.abc import Iterator

import msgspec
import pytest
from click.testing import CliRunner

from nokv.cli.cluster.ctl import cells_of, ctl, row_of
from nokv.cli.common.entry import run
from nokv.cli.node import node
from nokv.proto.control import ChaosReply, ChaosRequest, HelloReply, RegionRoute, StatusReply, StoreInfo
from nokv.proto.errors import FormatTooLow, InvalidArgument
from nokv.proto.formats import NodeFormats
from nokv.proto.frame import VERSION, Frame, Kind
from nokv.proto.ids import ClusterId, RegionId, StoreId
from nokv.proto.placement.scheduling import OperationKind, OperationState, OperationStatus
from tests.cli.fake_node import Answer, FakeNode
from tests.server.control.builders import region
from tests.server.status.node_maker import node_status

PLAN = ("replica on store 4", "vote for store 4, none for store 2")


@pytest.mark.parametrize(
    ("at", "state", "step"),
    [
        (0, OperationState.RUNNING, "1/2 replica on store 4"),
        (1, OperationState.RUNNING, "2/2 vote for store 4, none for store 2"),
        (2, OperationState.DONE, "2/2 vote for store 4, none for store 2"),
    ],
)
def test_a_row_shows_the_current_step_of_an_operation(at: int, state: OperationState, step: str) -> None:
    kind, why = OperationKind.REPLACE_PEER, "store 2 is gone"
    one = OperationStatus((5 << 24) + 7, kind, RegionId(3), state, "repair", why, PLAN, at, "a snapshot", 1500)
    number, name, region, shown, where, _age, by, told, waits = cells_of(one)
    assert (number, name, region, shown, where) == (7, "replace-peer", 3, state.name.lower(), step)
    assert (by, told, waits) == ("repair", "store 2 is gone", "a snapshot")
    assert json.loads(json.dumps(row_of(one)))["plan"] == list(PLAN)


def test_schedulers_on_requires_the_name_of_a_scheduler() -> None:
    done = CliRunner().invoke(ctl, ["schedulers", "on"])
    assert done.exit_code == 2
    assert "name" in done.output


@pytest.fixture
def second() -> Iterator[FakeNode]:
    """Node 2 of three. It allows fault injection."""
    fake = FakeNode()
    fake.stores = tuple(StoreInfo(StoreId(at), fake.address if at == 2 else f"h{at}:1", "") for at in (1, 2, 3))
    fake.routes = (RegionRoute(region(1), StoreId(1)),)

    def answer(request: Frame) -> Answer:
        if request.kind != Kind.CHAOS:
            return None
        return ChaosReply(msgspec.msgpack.decode(request.body, type=ChaosRequest).blocked_stores)

    fake.other = answer
    yield fake
    fake.close()


@pytest.mark.parametrize(
    ("arguments", "code", "said"),
    [
        (["block", "2", "3", "1"], 0, "node 2 is cut off from 1, 3"),
        (["unblock", "2"], 0, "node 2 is connected with all others"),
        (["block", "2", "9"], 2, "there is no node 9: the cluster has [1, 2, 3]"),
        (["block", "2", "2"], 2, "cannot be cut off from itself"),
        (["block", "2"], 2, "Missing argument"),
    ],
)
def test_a_node_can_be_blocked_and_unblocked(
    second: FakeNode, capsys: pytest.CaptureFixture[str], arguments: list[str], code: int, said: str
) -> None:
    assert run(node, "nokv-node", ["ctl", *arguments, "--url", f"nokv://{second.address}"]) == code
    assert said in "".join(capsys.readouterr())


def test_a_node_without_fault_injection_says_how_to_allow_it(
    second: FakeNode, capsys: pytest.CaptureFixture[str]
) -> None:
    second.refusal_of = {Kind.CHAOS: InvalidArgument("chaos", "this node was not started with chaos.enabled")}
    assert run(node, "nokv-node", ["ctl", "block", "2", "1", "--url", f"nokv://{second.address}"]) == 3
    assert "start it with --chaos" in capsys.readouterr().err


def test_the_data_format_is_shown_and_a_refused_raise_names_the_nodes(
    second: FakeNode, capsys: pytest.CaptureFixture[str]
) -> None:
    hello = HelloReply(VERSION, ClusterId(1), StoreId(2), "test", reads_passes=True)
    second.other = lambda request: hello if request.kind == Kind.HELLO else None
    second.stores = second.stores[1:2]
    second.status = StatusReply(msgspec.structs.replace(node_status(2), version="0.3.0", formats=NodeFormats(known=2)))
    second.refusal_of = {Kind.RAISE_FORMAT: FormatTooLow(2, outdated=(StoreId(3),))}
    command = ["ctl", "data-format", "--url", f"nokv://{second.address}"]
    assert run(node, "nokv-node", command) == 0
    first, _header, row = capsys.readouterr().out.splitlines()
    assert (first, row.split()) == ("the cluster has data format 1", ["2", "0.3.0", "2", "1", "no"])
    assert run(node, "nokv-node", [*command, "--raise"]) == 3
    assert "an older version runs on store 3" in capsys.readouterr().err
