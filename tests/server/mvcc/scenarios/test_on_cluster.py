"""The scenario files on a real cluster, as `./run mvcc-cases` plays them."""

from collections.abc import Iterator

import pytest

from tests.server.mvcc.backends.rpc_backend import RpcBackend
from tests.server.mvcc.scenarios.player import CASES, load, play

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.timeout(180), pytest.mark.xdist_group("mvcc_cases")]


@pytest.fixture(scope="module")
def backend() -> Iterator[RpcBackend]:
    with RpcBackend() as backend:
        yield backend


def test_the_scenarios_pass_on_a_real_cluster(backend: RpcBackend) -> None:
    """The test plays two rounds on one cluster. No case sees records of another case, or of its own first round."""
    files = sorted(CASES.glob("*.json"))
    failures: list[str] = []
    for _ in range(2):
        passed, failed = play(files, backend, failures.append)
        assert not failures
        assert (passed, failed) == (sum(len(load(file)) for file in files), 0)


def test_a_case_is_played_again_if_the_cluster_dies(backend: RpcBackend) -> None:
    """If the node dies during a case, the case is played again on another node."""
    backend._cluster.nodes[0].kill()
    passed, failed = play([CASES / "basic.json"], backend)
    assert (passed, failed) == (32, 0)
