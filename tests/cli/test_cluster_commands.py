"""`status`, `wait-ready` and `regions` with fake nodes that give the replies of the test, over real sockets."""

import json
import os
import socket
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import msgspec
import pytest
import zmq

import nokv
from nokv.cli.common.entry import CommandError, run
from nokv.cli.common.reach import Reach
from nokv.cli.doctor.cluster_checks import check_cluster
from nokv.cli.doctor.cluster_facts import cluster_facts
from nokv.cli.doctor.finding import Level
from nokv.cli.node import node
from nokv.node.admin import Address, AdminClient, AdminError, AdminRequest, ConnectionFault, status_request
from nokv.proto.control import HelloReply, RegionRoute, RegionStatus, StatusReply, StoreInfo
from nokv.proto.formats import NEWEST_FORMAT, NodeFormats
from nokv.proto.frame import VERSION, Frame, Kind
from nokv.proto.ids import ClusterId, LogIndex, PeerId, StoreId, Term, WorkerId
from nokv.proto.labels import Layout
from nokv.proto.placement.moves import MoveWorkerReply
from nokv.proto.placement.scheduling import Replication
from nokv.proto.region import Peer, PeerRole, Region
from nokv.proto.stats import NodeStatus, RouterStats, WorkerStats, WorkerStatus
from nokv.runtime.exit_codes import EXIT_DEGRADED, EXIT_UNREACHABLE
from nokv.runtime.key_files import new_pair
from nokv.runtime.topology import encode, presplit
from nokv.status.answers import KEY_REFUSED, Unasked
from nokv.status.health import CachedUnhealthyCount, HealthState, assess_health, count_unhealthy
from tests.cli.fake_node import BUSY, Answer, FakeNode


def status_of(
    store_id: int,
    *,
    states: tuple[str, ...] = ("up", "up"),
    regions: tuple[Region, ...] = (),
    control_leader: int = 1,
) -> StatusReply:
    workers = tuple(
        WorkerStatus(WorkerId(at), 10 + at, state, 0, 0, WorkerStats(requests=5, regions=len(regions)))
        for at, state in enumerate(states)
    )
    node_status = NodeStatus(
        ClusterId(1),
        StoreId(store_id),
        "0.1.0",
        61_000,
        1,
        2,
        workers,
        RouterStats(),
        "follower",
        StoreId(control_leader),
        3,
        4,
        1,
        0,
        formats=NodeFormats(NEWEST_FORMAT, NEWEST_FORMAT, NEWEST_FORMAT),
    )
    reports = tuple(
        RegionStatus(region, PeerId(region.id * 10), WorkerId(0), "leader", PeerId(region.id * 10), Term(2), *indexes)
        for region in regions
        for indexes in [(LogIndex(9), LogIndex(8), LogIndex(1), LogIndex(9))]
    )
    return StatusReply(node_status, reports)


@pytest.fixture
def nodes() -> Iterator[list[FakeNode]]:
    """Three nodes with replicas of the same five regions. Store 1 leads all regions."""
    made = [FakeNode() for _ in range(3)]
    stores = tuple(StoreInfo(StoreId(at), fake.address, f"127.0.0.1:{at}") for at, fake in enumerate(made, start=1))
    regions = presplit(ClusterId(1), stores, regions=5).regions
    for at, fake in enumerate(made, start=1):
        fake.stores = stores
        fake.routes = tuple(RegionRoute(region, StoreId(1)) for region in regions)
        status = status_of(at, regions=regions)
        own = msgspec.structs.replace(
            status.node,
            control_role="leader" if at == 1 else "follower",
            replication=Replication((1, 2, 3), (), 3, 3, 3),
        )
        fake.status = msgspec.structs.replace(status, node=own, layout=Layout(regions[0]))
    yield made
    for fake in made:
        fake.close()


def status_json(fake: FakeNode, capsys: pytest.CaptureFixture[str], *more: str) -> tuple[int, dict[str, object]]:
    code = run(node, "nokv-node", ["status", "--url", f"nokv://{fake.address}", "--timeout", "0.5", "--json", *more])
    found: dict[str, object] = json.loads(capsys.readouterr().out)
    return code, found


@pytest.mark.parametrize(
    ("asked", "flags", "code"),
    [
        (0, [], EXIT_UNREACHABLE),
        (0, ["--no-caught-up"], 0),
        (1, ["--node"], 0),
        (0, ["--caught-up"], EXIT_UNREACHABLE),
        (0, ["--caught-up", "--node"], 0),
        (1, ["--caught-up", "--node"], EXIT_UNREACHABLE),
    ],
)
def test_wait_ready_waits_for_a_node_that_catches_up_unless_only_that_node_is_asked(
    nodes: list[FakeNode], capsys: pytest.CaptureFixture[str], asked: int, flags: list[str], code: int
) -> None:
    for fake in nodes:
        status = fake.status
        stats = WorkerStats(regions=5, is_starting=fake is nodes[1])
        worker = msgspec.structs.replace(status.node.workers[0], stats=stats)
        fake.status = msgspec.structs.replace(status, node=msgspec.structs.replace(status.node, workers=(worker,)))
    url = f"nokv://{nodes[asked].address}"

    assert run(node, "nokv-node", ["wait-ready", "--url", url, "--timeout", "0.1", *flags]) == code
    warning = "node 2 still applies the writes that it has missed: raise --timeout, or use --no-caught-up"
    assert (warning in capsys.readouterr().err) == bool(code)


@pytest.mark.parametrize(
    ("replicas", "wanted", "flags", "warning"),
    [
        (3, 3, [], ""),
        (5, 3, [], ""),
        (3, 4, [], "regions 1, 2, 3, 4, 5: 3 of 4 voters"),
        (3, 4, ["--replicated"], "--no-replicated"),
        (3, 4, ["--no-replicated"], ""),
        (3, 4, ["--node"], ""),
        (3, None, [], "no node has reported them"),
    ],
)
def test_wait_ready_waits_for_the_wanted_voters(
    nodes: list[FakeNode],
    capsys: pytest.CaptureFixture[str],
    replicas: int,
    wanted: int | None,
    flags: list[str],
    warning: str,
) -> None:
    report = None if wanted is None else Replication((1, 2, 3), (), replicas, wanted, control_voters=3)
    for fake in nodes:
        own = msgspec.structs.replace(fake.status.node, replication=report)
        fake.status = msgspec.structs.replace(fake.status, node=own)
    url = f"nokv://{','.join(fake.address for fake in nodes)}"

    code = run(node, "nokv-node", ["wait-ready", "--url", url, "--timeout", "0.1", *flags])

    errors = capsys.readouterr().err
    assert (code, bool(errors)) == (EXIT_UNREACHABLE if warning else 0, bool(warning))
    assert warning in errors


def test_a_cluster_with_all_nodes_up_is_healthy(nodes: list[FakeNode], capsys: pytest.CaptureFixture[str]) -> None:
    code, found = status_json(nodes[1], capsys)
    assert (code, found["state"], found["regions"]) == (0, "HEALTHY", 5)
    assert run(node, "nokv-node", ["wait-ready", "--url", f"nokv://{nodes[0].address}", "--timeout", "2"]) == 0
    text = capsys.readouterr().out
    assert text.splitlines()[0].startswith("HEALTHY  3 nodes up, 5 regions")
    assert text.splitlines()[2].split()[:5] == ["1", nodes[0].address, "up", "1m01s", "2/2"]


@pytest.mark.parametrize("stranger", [None, "silent", "of another cluster"])
def test_wait_ready_waits_until_each_host_of_the_url_is_a_node_of_the_cluster(
    nodes: list[FakeNode], capsys: pytest.CaptureFixture[str], stranger: str | None
) -> None:
    other = FakeNode()
    nodes.append(other)
    if stranger == "of another cluster":
        other.status = StatusReply(msgspec.structs.replace(status_of(1).node, cluster_id=ClusterId(2)))
    alias = nodes[1].address.replace("127.0.0.1", "localhost")
    url = f"nokv://{nodes[0].address},{alias}" + (f",{other.address}" if stranger else "")

    code = run(node, "nokv-node", ["wait-ready", "--url", url, "--timeout", "0.1"])

    assert code == (EXIT_UNREACHABLE if stranger else 0)
    warning = (
        f"warning: no node of this cluster answers at {other.address}: start it with --join, or remove it from --url"
    )
    assert capsys.readouterr().err.splitlines() == ([warning] if stranger else [])


@pytest.mark.slow
def test_a_bundle_has_the_findings_about_the_machine_despite_a_faulty_configuration_file(
    nodes: list[FakeNode], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "nokv.toml").write_text("[")
    monkeypatch.chdir(tmp_path)
    assert run(node, "nokv-node", ["debug", "bundle", "b.tar.gz", "--url", f"nokv://{nodes[0].address}"]) == 0
    with tarfile.open("b.tar.gz") as archive:
        file = archive.extractfile("nokv-debug/findings.json")
        assert file is not None
        assert {one["check"] for one in json.load(file)} >= {"python", "disk-space", "settings", "quorum"}


def test_with_one_of_three_nodes_down_writes_continue_in_a_degraded_cluster(
    nodes: list[FakeNode], capsys: pytest.CaptureFixture[str]
) -> None:
    nodes[2].status = None
    code, found = status_json(nodes[0], capsys)
    assert (code, found["state"]) == (EXIT_DEGRADED, "DEGRADED")
    assert (found["under_replicated"], found["regions_without_quorum"]) == (5, 0)
    assert str(found["sentence"]).endswith("writes OK")


@pytest.mark.slow
@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["status"], EXIT_DEGRADED),
        (["status", "--watch", "0.01"], EXIT_DEGRADED),
        (["wait-ready", "--node"], 0),
        (["top", "-b", "-d", "0.1"], 0),
        (["regions", "--help"], 0),
    ],
)
def test_a_closed_output_pipe_does_not_change_the_exit_code(
    nodes: list[FakeNode], arguments: list[str], code: int
) -> None:
    """In a shell with pipefail, `nokv-node status | head -1` must succeed. Commands that print repeatedly must end."""
    nodes[2].status = None
    reading, writing = os.pipe()
    os.close(reading)
    command = [sys.executable, "-m", "nokv.cli.node", *arguments]
    if "--help" not in arguments:
        command += ["--url", f"nokv://{nodes[0].address}", "--timeout", "0.5"]
    try:
        done = subprocess.run(command, stdout=writing, stderr=subprocess.PIPE, timeout=60, check=False)
    finally:
        os.close(writing)
    assert (done.returncode, done.stderr) == (code, b"")


def test_with_two_of_three_nodes_down_no_region_has_a_quorum(
    nodes: list[FakeNode], capsys: pytest.CaptureFixture[str]
) -> None:
    nodes[1].status = nodes[2].status = None
    code, found = status_json(nodes[0], capsys)
    assert (code, found["regions_without_quorum"]) == (EXIT_DEGRADED, 5)
    assert str(found["sentence"]).endswith("reads and writes fail")


@pytest.mark.parametrize("are_ports_closed", [False, True])
def test_a_recovery_is_not_offered_to_a_command_that_may_be_cut_off_with_one_node(
    nodes: list[FakeNode], capsys: pytest.CaptureFixture[str], are_ports_closed: bool
) -> None:
    nodes[1].status = nodes[2].status = None
    with socket.socket() as second, socket.socket() as third:
        if are_ports_closed:
            for at, unused in enumerate((second, third), start=1):
                unused.bind(("127.0.0.1", 0))
                stores = list(nodes[0].stores)
                stores[at] = msgspec.structs.replace(stores[at], client_addr=f"127.0.0.1:{unused.getsockname()[1]}")
                nodes[0].stores = tuple(stores)

        remedies = str(status_json(nodes[0], capsys)[1]["problems"])

    assert ("recover" in remedies, "cut off" in remedies) == (are_ports_closed, not are_ports_closed)
    assert "decommission" not in remedies


def test_a_node_with_a_dead_worker_makes_the_cluster_degraded(
    nodes: list[FakeNode], capsys: pytest.CaptureFixture[str]
) -> None:
    nodes[1].status = status_of(2, states=("up", "down"))
    code, found = status_json(nodes[0], capsys)
    assert code == EXIT_DEGRADED
    assert "node 2 without all of its processes" in str(found["sentence"])
    code, found = status_json(nodes[0], capsys, "--node")
    assert (code, found["state"]) == (0, "HEALTHY"), "with --node, only the state of this node counts"


def test_every_node_of_the_topology_has_a_row_if_none_answers(
    nodes: list[FakeNode], capsys: pytest.CaptureFixture[str], tmp_path_factory: pytest.TempPathFactory
) -> None:
    path = tmp_path_factory.mktemp("t") / "t.json"
    path.write_bytes(encode(presplit(ClusterId(1), nodes[0].stores, regions=1)))
    for fake in nodes:
        fake.status = None
        fake.routes = None
    code = run(node, "nokv-node", ["status", "--topology", str(path), "--timeout", "0.2", "--json"])
    found = json.loads(capsys.readouterr().out)
    assert (code, found["state"]) == (EXIT_UNREACHABLE, "UNAVAILABLE")
    assert [(row["store_id"], row["state"]) for row in found["nodes"]] == [(1, "DOWN"), (2, "DOWN"), (3, "DOWN")]


def test_commands_accept_an_outdated_topology_file(
    nodes: list[FakeNode], capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """Since the file was written, store 3 has joined and leads all regions, and store 4 has left.

    For store 2, the address in the file is used.
    """
    gone = StoreInfo(StoreId(4), "127.0.0.1:7", "127.0.0.1:8")
    path = tmp_path / "t.json"
    path.write_bytes(encode(presplit(ClusterId(1), (*nodes[0].stores[:2], gone), regions=1)))
    moved = msgspec.structs.replace(nodes[0].stores[1], client_addr="127.0.0.1:9")
    for fake in nodes:
        assert fake.routes is not None
        fake.stores = (fake.stores[0], moved, fake.stores[2])
        fake.routes = tuple(RegionRoute(route.region, StoreId(3)) for route in fake.routes)
    for command in ("status", "wait-ready"):
        assert run(node, "nokv-node", [command, "--topology", str(path), "--timeout", "0.5", "--json"]) == 0
        found = json.loads(capsys.readouterr().out)
        assert [row["address"] for row in found["nodes"]] == [fake.address for fake in nodes]
    with Reach("", str(path)) as reach:
        facts = cluster_facts(reach.admin, (), reach.listed, timeout_ms=500, replicas=False)
    assert [finding.level for finding in check_cluster(facts) if finding.check in ("nodes", "quorum")] == [Level.OK] * 2


def test_the_regions_command_lists_all_pages_of_the_directory(
    nodes: list[FakeNode], capsys: pytest.CaptureFixture[str]
) -> None:
    url = ["--url", f"nokv://{nodes[0].address}"]
    assert run(node, "nokv-node", ["regions", *url, "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)["regions"]
    assert [row["id"] for row in rows] == [1, 2, 3, 4, 5]
    assert (rows[0]["start"], rows[-1]["end"]) == ("-inf", "+inf")
    assert all(left["end"] == right["start"] for left, right in pairwise(rows))
    assert run(node, "nokv-node", ["regions", *url, "ls"]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 6
    assert run(node, "nokv-node", ["regions", *url, "show", "3"]) == 0
    text = capsys.readouterr().out
    assert text.startswith("region 3  running")
    assert len(text.splitlines()) == 5, "one line for the region, a header, and three replicas"
    assert run(node, "nokv-node", ["regions", *url, "show", "99"]) == EXIT_DEGRADED


@pytest.mark.sample(1)
@pytest.mark.parametrize("asked", [["merge", "1", "2"], ["move", "1", "--store", "1", "--worker", "1"]])
def test_a_command_that_stops_waiting_says_that_the_change_may_still_happen(
    nodes: list[FakeNode], capsys: pytest.CaptureFixture[str], asked: list[str]
) -> None:
    """The nodes continue without the command, because copying some gigabytes takes minutes."""

    def under_way(request: Frame) -> Answer:
        if request.kind == Kind.HELLO:
            return HelloReply(VERSION, ClusterId(1), StoreId(1), "test", reads_passes=True)
        return MoveWorkerReply(False, WorkerId(0), "copying") if request.kind == Kind.MOVE_WORKER else None

    nodes[0].other = under_way
    assert run(node, "nokv-node", ["regions", "--url", f"nokv://{nodes[0].address}", *asked, "--wait", "2"]) == 4
    assert "may still finish" in capsys.readouterr().err


def test_a_node_is_listed_with_the_address_at_which_it_was_asked(
    nodes: list[FakeNode], capsys: pytest.CaptureFixture[str]
) -> None:
    """A node behind a published port advertises another address than the one that the command uses."""
    seed = nodes[1].address
    for fake in nodes:
        fake.stores = tuple(msgspec.structs.replace(store, client_addr=f"nokv-{store.id}:1") for store in fake.stores)
    assert run(node, "nokv-node", ["status", "--node", "--url", f"nokv://{seed}", "--json"]) == 0
    assert [row["address"] for row in json.loads(capsys.readouterr().out)["nodes"]] == [seed]


def test_a_refused_status_request_raises_an_error_with_the_refusal(nodes: list[FakeNode]) -> None:
    nodes[0].refusal = BUSY
    with AdminClient() as admin, pytest.raises(AdminError) as caught:
        admin.status(Address(nodes[0].address))
    assert caught.value.detail == BUSY


def test_an_answer_in_another_protocol_raises_an_error(nodes: list[FakeNode]) -> None:
    with AdminClient() as admin:
        for raw in (b"garbage" * 10, b"NK\x09" + bytes(29), b"NK"):
            nodes[0].raw = raw
            with pytest.raises(AdminError, match="not in the NoKV protocol"):
                admin.status(Address(nodes[0].address))


def test_nodes_are_asked_in_parallel_and_dead_ones_cost_one_timeout(nodes: list[FakeNode]) -> None:
    nodes[1].status = None
    with AdminClient() as admin:
        requests: dict[int, AdminRequest] = {at: status_request(Address(fake.address)) for at, fake in enumerate(nodes)}
        answers = admin.request_all(requests, StatusReply, timeout_ms=300)
    assert isinstance(answers[1], AdminError)
    assert "within 300 ms" in answers[1].reason
    assert [answers[at].node.store_id for at in (0, 2)] == [1, 3]  # type: ignore[union-attr]


@pytest.fixture
def encrypted() -> Iterator[str]:
    """The address of a socket that accepts only CURVE connections."""
    with zmq.Context() as context, context.socket(zmq.ROUTER) as socket:
        socket.curve_server, socket.curve_secretkey = True, new_pair().secret
        yield f"127.0.0.1:{socket.bind_to_random_port('tcp://127.0.0.1')}"


def test_a_node_with_other_keys_is_not_down(encrypted: str) -> None:
    with Reach(f"nokv://{encrypted}", "") as reach:
        (answer,) = reach.statuses(reach.seed_stores, regions=False, timeout_ms=20_000).values()
        assert isinstance(answer, Unasked) and answer.kind == KEY_REFUSED
        with pytest.raises(AdminError) as raised:
            reach.admin.status(Address(encrypted, new_pair().public.decode()))
    assert raised.value.fault is ConnectionFault.NO_HANDSHAKE


def test_a_connection_that_is_refused_before_the_request_is_sent_does_not_block(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A real CURVE socket may hang up before its greeting is complete. ZeroMQ then connects again instead of giving
    up, so this test sends the greeting itself."""
    curve_greeting = (b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"CURVE".ljust(20, b"\0") + b"\x01").ljust(64, b"\0")
    connect = zmq.Socket.connect

    def connect_until_refused(socket: zmq.Socket, address: str) -> None:
        connect(socket, address)
        if address.startswith("tcp"):
            with listener.accept()[0] as accepted:
                accepted.sendall(curve_greeting)
                while socket.poll(0, zmq.POLLOUT):
                    socket.poll(1, zmq.POLLIN)

    monkeypatch.setattr(zmq.Socket, "connect", connect_until_refused)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        AdminClient() as admin,
        pytest.raises(AdminError) as raised,
    ):
        admin.status(Address(f"127.0.0.1:{listener.getsockname()[1]}"), timeout_ms=20_000)
    assert raised.value.fault is ConnectionFault.ONE_SIDED_CURVE


def test_wait_ready_does_not_wait_for_a_node_that_refuses_the_key(
    encrypted: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("nokv.cli.inspect.status.REFUSED_S", 0.01)
    assert run(node, "nokv-node", ["wait-ready", "--url", f"nokv://{encrypted}", "--timeout", "3600"]) == 4
    assert "only one side uses CURVE" in capsys.readouterr().out


def test_a_request_without_an_answer_ends_at_its_timeout(nodes: list[FakeNode]) -> None:
    def stray(request: object) -> None:
        del request

    nodes[0].other = stray
    with AdminClient() as admin, pytest.raises(AdminError, match="no answer"):
        admin.request(AdminRequest(Address(nodes[0].address), Kind.TSO, b""), StatusReply, timeout_ms=100)


# ---- the health's rules --------------------------------------------------------------------------------------------


def region(region_id: int, *stores: int, learners: tuple[int, ...] = ()) -> Region:
    peers = [Peer(PeerId(region_id * 100 + at), StoreId(at)) for at in stores]
    peers += [Peer(PeerId(region_id * 100 + at), StoreId(at), PeerRole.LEARNER) for at in learners]
    base = presplit(ClusterId(1), (StoreInfo(StoreId(1), "a:1", "a:2"),), regions=1).regions[0]
    return Region(base.id, b"", b"", base.epoch, tuple(peers))


STORES = tuple(StoreInfo(StoreId(at), f"h{at}:1", f"h{at}:2") for at in range(1, 6))


@pytest.mark.parametrize(
    ("where", "dead", "quorum"),
    [((1, 2, 3), (1,), True), ((1, 2, 3), (1, 2), False), ((1, 2), (1,), False), ((1, 2, 3, 4), (1, 2), False),
     ((1, 2, 3, 4, 5), (1, 2), True), ((1, 2, 3), (4, 5), True)],
)  # fmt: skip
def test_quorum_is_more_than_half_of_the_voters(where: tuple[int, ...], dead: tuple[int, ...], quorum: bool) -> None:
    answers = {store.client_addr: "silent" if store.id in dead else status_of(store.id) for store in STORES}
    health = assess_health(STORES, answers, [RegionRoute(region(1, *where), StoreId(3))])
    assert (health.regions_without_quorum == 0) is quorum
    assert health.under_replicated == any(store in where for store in dead)


def test_learners_do_not_count_for_a_quorum() -> None:
    answers = {store.client_addr: "silent" if store.id in (1, 2) else status_of(store.id) for store in STORES}
    routes = [RegionRoute(region(1, 1, 2, 3, learners=(4, 5)), StoreId(3))]
    assert assess_health(STORES, answers, routes).regions_without_quorum == 1


def test_a_region_without_a_leader_makes_the_cluster_degraded() -> None:
    answers = {store.client_addr: status_of(store.id) for store in STORES}
    health = assess_health(STORES, answers, [RegionRoute(region(1, 1, 2, 3))])
    assert (health.state, health.regions_without_leader) == (HealthState.DEGRADED, 1)
    assert "1 regions without a leader; some writes fail" in health.sentence


@pytest.mark.parametrize(
    ("named", "state", "words"),
    [
        ((0, 0, 0), HealthState.DEGRADED, "the control plane has no leader; some writes fail"),
        ((0, 0, 1), HealthState.DEGRADED, "the control plane has no leader; some writes fail"),
        ((None, 1, 1), HealthState.DEGRADED, "1 of 3 nodes down; the control plane has no leader; 0 regions"),
        ((None, 2, 1), HealthState.DEGRADED, "1 of 3 nodes down; 0 regions"),
        ((2, 1, 0), HealthState.HEALTHY, "3 nodes up"),
        ((5,), HealthState.HEALTHY, "1 node up"),
    ],
    ids=["nobody", "one that has stepped down", "a dead one", "a new one", "while it changes", "one not asked"],
)
def test_a_control_plane_without_a_leader_makes_the_cluster_degraded(
    named: tuple[int | None, ...], state: HealthState, words: str
) -> None:
    """`named`: for each node the leader of group 0 that it knows, or None if the node is dead."""
    answers = {
        store.client_addr: "silent" if leader is None else status_of(store.id, control_leader=leader)
        for store, leader in zip(STORES, named, strict=False)
    }
    health = assess_health(STORES[: len(named)], answers, [RegionRoute(region(1, len(named)), StoreId(len(named)))])
    assert health.state is state
    assert health.sentence.startswith(words)


def test_unhealthy_regions_are_counted_again_only_after_a_change() -> None:
    """The cached result must equal the result of a new count."""
    last = CachedUnhealthyCount()
    few, more = (RegionRoute(region(1, 1, 2, 3), StoreId(3)),), (RegionRoute(region(1, 1, 2, 3)),) * 2
    for routes, dead in ((few, ()), (few, ()), (few, (3,)), (few, (2, 3)), (more, (2, 3)), (few, ())):
        alive = frozenset({1, 2, 3} - set(dead))
        assert last(routes, alive) == count_unhealthy(routes, alive)
    assert last(few, frozenset({1, 2, 3})) is last(few, frozenset({1, 2, 3}))


def test_a_starting_worker_makes_the_cluster_degraded() -> None:
    answers = {STORES[0].client_addr: status_of(1, states=("up", "starting"))}
    health = assess_health(STORES[:1], answers, [])
    assert (health.state, health.nodes[0].state) == (HealthState.DEGRADED, "starting")


@pytest.mark.parametrize(
    ("states", "words"),
    [
        (("up", "disk_full"), "node 1 takes no writes: its disk is full; some writes fail"),
        (("up", "stalled"), "node 1 without all of its processes; some writes fail"),
    ],
)
def test_some_writes_fail_if_the_only_node_has_a_full_disk_or_a_stalled_worker(
    states: tuple[str, ...], words: str
) -> None:
    answers = {STORES[0].client_addr: status_of(1, states=states)}
    assert assess_health(STORES[:1], answers, [RegionRoute(region(1, 1), StoreId(1))]).sentence == words


def test_writes_succeed_if_one_of_three_nodes_has_a_stalled_worker() -> None:
    answers = {store.client_addr: status_of(store.id) for store in STORES[:3]}
    answers[STORES[0].client_addr] = status_of(1, states=("up", "stalled"))
    health = assess_health(STORES[:3], answers, [RegionRoute(region(1, 1, 2, 3), StoreId(2))])
    assert health.sentence == "node 1 without all of its processes; writes OK"


def test_a_cluster_without_nodes_is_unavailable() -> None:
    assert assess_health((), {}, []).state is HealthState.UNAVAILABLE


@pytest.mark.parametrize(("outcome", "words"), [("unknown", "may still be split"), ("not_applied", "was not split")])
def test_a_failed_split_says_whether_it_may_still_happen(
    monkeypatch: pytest.MonkeyPatch, outcome: str, words: str
) -> None:
    def fail(*_arguments: object, **_options: object) -> None:
        raise nokv.TransientError("no answer", outcome=outcome)

    monkeypatch.setattr(nokv, "Client", fail)
    with pytest.raises(CommandError, match=words):
        node.main(["regions", "split", "--key", "t"], standalone_mode=False)
