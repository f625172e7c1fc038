"""A cluster is founded once, by all its founders."""

from random import Random

import pytest
from msgspec.structs import replace

from nokv.manifest.identity import LostDataError
from nokv.manifest.stores.founders import YOUNG_MS
from nokv.proto.ids import StoreId
from nokv.proto.stats import Problem
from nokv.runtime.topology import TopologyError, absent_founders, presplit
from tests.server.control.builders import snapshot_of, store
from tests.server.manifest.cores import CLUSTER, GROUP, Cores


def waiting(cores: Cores) -> list[int]:
    return [at for at, node in cores.nodes.items() if node.core is not None and node.core.founders.is_waiting]


def problems(cores: Cores, at: int) -> tuple[Problem, ...]:
    return cores.core(at).node_status(cores.now_ms).problems


def founded(stores: int = 3) -> Cores:
    cores = Cores(stores, waits=True)
    cores.until(lambda: not waiting(cores))
    return cores


def restart_without(cores: Cores, at: int, absent: int) -> None:
    cores.crash(at)
    cores.nodes[at].founding = replace(cores.nodes[at].founding, absent=(StoreId(absent),))
    cores.start(at)


def test_a_majority_of_founders_waits_for_the_last_one_and_names_it() -> None:
    cores = Cores(waits=True)
    cores.crash(3)
    cores.run(3000)
    (problem,) = problems(cores, 1)
    assert f"store 3 at {store(3).peer_addr}" in problem.cause and "--found-without 3" in problem.remedy
    assert (waiting(cores), cores.core(1).host.replicas[GROUP].not_leader().leader_store) == ([1, 2], 0)
    cores.start(3)
    cores.leader()
    assert (waiting(cores), problems(cores, 1)) == ([], ())


def test_a_minority_of_founders_does_not_advise_the_option() -> None:
    cores = Cores(waits=True)
    cores.crash(2)
    cores.crash(3)
    cores.run(3000)
    (problem,) = problems(cores, 1)
    assert "--found-without" not in problem.remedy


def test_empty_founders_wait_while_the_survivor_is_down_and_end_when_it_returns() -> None:
    cores = founded()
    cores.crash(1)
    cores.lose_data(2)
    cores.lose_data(3)
    cores.run(3000)
    assert waiting(cores) == [2, 3]
    cores.start(1)
    cores.run(500)
    assert [type(node.ended_with) for node in cores.nodes.values()] == [type(None), LostDataError, LostDataError]


def test_a_founder_that_has_missed_the_founding_needs_only_one_founded_store() -> None:
    cores = Cores(waits=True)
    cores.until(lambda: len(cores.core(1).machine.state.nonces()) == 3)
    cores.blocked |= {(1, 3), (2, 3)}
    cores.network.clear()
    cores.until(lambda: waiting(cores) == [3])
    for at in (1, 2, 3):
        cores.crash(at)
    cores.blocked.clear()
    cores.start(1)
    cores.start(3)
    assert waiting(cores) == [3]
    cores.leader()


def test_one_founder_with_the_option_founds_the_cluster_and_the_absent_one_follows() -> None:
    cores = Cores(waits=True)
    cores.crash(3)
    restart_without(cores, 1, absent=3)
    cores.leader()
    cores.start(3)
    cores.until(lambda: snapshot_of(cores.core(3).machine.state) == snapshot_of(cores.core(1).machine.state))
    assert waiting(cores) == []


@pytest.mark.parametrize("seed", range(10))
def test_every_founder_knows_all_directories_before_any_founder_stops_waiting(seed: int) -> None:
    cores, rng = Cores(waits=True, seed=seed), Random(seed)
    while len(waiting(cores)) == 3:
        cores.crash(at := rng.randint(1, 3))
        cores.start(at)
        cores.run(rng.randrange(30))
    for at in (1, 2, 3):
        cores.crash(at)
        cores.start(at)
    directories = tuple((at, cores.core(at).processes.nonce) for at in (1, 2, 3))
    assert [cores.core(at).machine.state.nonces() for at in (1, 2, 3)] == [directories] * 3
    cores.until(lambda: not waiting(cores))


@pytest.mark.parametrize("is_young", [True, False])
def test_a_store_that_had_joined_an_earlier_history_is_kept_out(is_young: bool) -> None:
    cores = founded(2)
    joined = cores.join()
    cores.until(lambda: len(cores.core(joined).machine.state.nonces()) == 3)
    for at in (2, joined):
        cores.stop(at)
    cores.lose_data(1)
    cores.lose_data(2)
    cores.until(lambda: not any(cores.core(at).founders.is_waiting for at in (1, 2)))
    cores.now_ms += 0 if is_young else YOUNG_MS
    first = cores.core(1)
    cores.start(joined)
    cores.run(300)
    assert first.retired == is_young
    assert dict(first.processes.nonces)[StoreId(joined)] != cores.core(joined).processes.nonce
    assert [problem.kind for problem in first.node_status(cores.now_ms).problems] == ["other-history"]


@pytest.mark.parametrize(
    ("text", "cause"), [("4", "'4' is none of the store ids"), ("2;3", "'2;3' is none"), ("2,3", "1 of 3 stores")]
)
def test_the_option_names_a_minority_of_the_topology(text: str, cause: str) -> None:
    topology = presplit(CLUSTER, (store(1), store(2), store(3)), regions=1)
    assert absent_founders(" 3", topology) == (3,)
    with pytest.raises(TopologyError, match=cause):
        absent_founders(text, topology)
