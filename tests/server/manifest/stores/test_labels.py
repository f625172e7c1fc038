"""Manifests with labels: every node knows them, also after restarts, and the voters of group 0 follow them."""

from nokv.proto.frame import Kind
from nokv.proto.stores import StoresReply, StoresRequest
from tests.server.control.builders import labelled
from tests.server.manifest.cores import Cores


def voters(cores: Cores) -> list[int]:
    return sorted(store for store, role in cores.roles().items() if role == "voter")


def test_uneven_founders_reduce_their_voters_and_survive_the_loss_of_their_largest_zone() -> None:
    cores = Cores(5, labels=labelled("a a a b c"))
    cores.until(lambda: len(voters(cores)) == 3)
    assert voters(cores)[1:] == [4, 5]
    cores.until(lambda: cores.group(4) == cores.group(5) == cores.group(cores.leader()))
    for store in (1, 2, 3):
        cores.crash(store)
    assert cores.leader() in (4, 5)


def test_a_leader_that_must_lose_its_vote_hands_over_first() -> None:
    cores = Cores(4)
    leader = cores.leader()
    others = [store for store in cores.nodes if store != leader]
    for store, labels in zip(others, labelled("a b c").values(), strict=True):
        cores.labels[store] = labels
        cores.stop(store)
        cores.start(store)
        cores.run(300)
    cores.until(lambda: voters(cores) == others)


def test_nodes_that_start_while_a_store_is_down_know_its_labels() -> None:
    labels = labelled("a/r1 b/r2 c/r3")
    cores = Cores(3, labels=labels, data_format=3)
    cores.until(lambda: len(cores.core(cores.leader()).machine.state.records.values) == 1)
    cores.run(1500)
    for store in (1, 2, 3):
        cores.stop(store)
    for store in (1, 2):
        cores.start(store)
    assert {
        view.info.id: view.labels for view in cores.ask(Kind.STORE_LIST, StoresRequest(), StoresReply).stores
    } == labels
    assert cores.routes(2).labels == labels
