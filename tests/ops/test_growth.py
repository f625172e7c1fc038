"""How the program `growth` judges a distribution and follows the schedulers."""

import pytest

from nokv.proto.ids import PeerId, RegionId, StoreId
from nokv.proto.placement.scheduling import OperationKind, OperationState, OperationStatus
from nokv.proto.region import Peer, PeerRole, Region, RegionEpoch
from ops.cluster_tests.growth.data import Distribution, distribution, key_of
from ops.cluster_tests.growth.joins import PROGRAM, Operations, distribution_faults
from ops.cluster_tests.program import parse

pytestmark = pytest.mark.slow


def region(start: bytes, end: bytes, *voters: int, learner: int = 0) -> Region:
    peers = [Peer(PeerId(store), StoreId(store)) for store in voters]
    peers += [Peer(PeerId(learner), StoreId(learner), PeerRole.LEARNER)] if learner else []
    return Region(RegionId(1), start, end, RegionEpoch(1, 1), tuple(peers))


def operation(id_: int, state: OperationState, age_ms: int, ended_ms: int = 0) -> OperationStatus:
    return OperationStatus(id_, OperationKind.SPLIT, RegionId(1), state, "sizes", "", (), 0, "", age_ms, ended_ms)


def test_sizes_follow_from_the_ranges_and_only_voters_count() -> None:
    regions = [region(b"", key_of(4000), 1, 2, 3), region(key_of(4000), b"", 1, 2, 3, learner=4)]
    assert distribution(regions, 12_000, [1, 2, 3, 4], replicas=3) == Distribution(2, 2.0, 1, (3.0, 3.0, 3.0, 0.0))


@pytest.mark.parametrize(
    ("found", "faults"),
    [
        (Distribution(9, 2.09, 0, (10.0, 13.0)), []),
        (Distribution(9, 3.0, 0, (10.0, 10.0)), ["a region has 3 MB, more than twice the split size"]),
        (Distribution(9, 1.0, 2, (10.0, 10.0)), ["2 regions have the wrong number of replicas"]),
        (Distribution(9, 1.0, 0, (10.0, 14.0)), ["the nodes have between 10 and 14 MB"]),
    ],
)
def test_each_limit_of_a_distribution_is_checked(found: Distribution, faults: list[str]) -> None:
    assert distribution_faults(found, split_mib=1) == faults


def test_an_operation_lasts_until_its_end_or_until_it_was_last_seen() -> None:
    operations = Operations()
    operations.update((operation(1, OperationState.RUNNING, 2000),), now_s=10.0)
    assert operations.last_end(since_s=0.0) == 10.0

    operations.update((operation(1, OperationState.DONE, 12_000, ended_ms=5000),), now_s=20.0)
    assert operations.last_end(since_s=0.0) == 13.0
    assert operations.last_end(since_s=15.0) == 15.0
    assert operations.counts() == {"sizes: split done": 1}


def test_a_phase_of_change_leaves_out_long_pauses_and_earlier_operations() -> None:
    operations = Operations()
    for id_, began_s in enumerate((1, 22, 25, 90)):
        operations.update((operation(id_, OperationState.DONE, (100 - began_s) * 1000, ended_ms=2000),), now_s=100.0)
    assert operations.periods(first=(20.0, 21.0)) == [(20.0, 27.0), (90.0, 92.0)]


def test_a_run_without_data_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        parse("growth", PROGRAM, ["--megabytes", "0"])
    assert "megabytes" in capsys.readouterr().err
