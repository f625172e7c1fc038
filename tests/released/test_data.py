"""The data that each release has written open completely, and the check notices a difference."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from nokv.testing.cluster import LocalCluster
from nokv.testing.ports import PortLease
from ops.release.commits import RELEASES
from tests.processes.waiting import wait_until
from tests.released.data import probes
from tests.released.data.probes import Probe, Session, differences, read_probes

pytestmark = pytest.mark.processes


def release_and_format(data_set: Path) -> tuple[int, ...]:
    """The numbers in the name of a data set."""
    return tuple(map(int, data_set.name.replace("-format-", ".").split(".")))


DATA_SETS = sorted(Path(__file__).with_name("data").glob("*-format-*"), key=release_and_format)
*OLDER, NEWEST = DATA_SETS
KEY = b"log/keys/versions"


def announced_address(cluster: LocalCluster) -> str:
    """The address that the only node gives to clients."""
    return cluster.admin.routes(cluster.nodes[0].address).stores[0].client_addr


@contextmanager
def opened(data_set: Path, directory: Path) -> Iterator[Session]:
    """Start the node of a data set, which must log no failure."""
    probes.unpack(data_set, directory)
    with closing(PortLease(2)) as lease, probes.stored_node(directory, lease.ports) as cluster:
        # A client would follow the stored address, whose port may now belong to another test.
        wait_until(lambda: announced_address(cluster) == cluster.nodes[0].client_addr, "the new address")
        with probes.connected(cluster) as session:
            yield session
        assert cluster.complaints() == []


@pytest.fixture(scope="module")
def newest(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Session]:
    with opened(NEWEST, tmp_path_factory.mktemp("released")) as session:
        yield session


@pytest.fixture
def key_probes(newest: Session) -> Iterator[list[Probe]]:
    """The probes of plain keys. The test may change KEY."""
    value = newest.db.get(KEY)
    yield [probe for probe in read_probes(NEWEST) if probe.kind == "keys"]
    newest.db.put(KEY, value)


def test_each_data_format_and_the_last_release_have_a_data_set() -> None:
    formats = {release_and_format(data_set)[-1] for data_set in DATA_SETS}
    assert formats == set(range(1, max(formats) + 1))
    assert NEWEST.name.startswith(f"{next(iter(RELEASES))}-")


def test_the_killed_node_of_the_last_release_has_all_its_data(newest: Session) -> None:
    assert differences(newest, read_probes(NEWEST)) == []


@pytest.mark.slow
@pytest.mark.parametrize("data_set", OLDER, ids=lambda path: path.name)
def test_the_killed_node_of_an_older_release_has_all_its_data(data_set: Path, tmp_path: Path) -> None:
    with opened(data_set, tmp_path) as session:
        assert differences(session, read_probes(data_set)) == []


@pytest.mark.slow
@pytest.mark.parametrize("data_set", DATA_SETS, ids=lambda path: path.name)
def test_the_backups_of_a_release_restore_all_their_data(data_set: Path, tmp_path: Path) -> None:
    probes.unpack(data_set, tmp_path)
    in_backup = [probe for probe in read_probes(data_set) if probe.kind not in probes.ONLY_IN_NODE]
    with probes.restored_backup(tmp_path) as cluster, probes.connected(cluster) as session:
        assert differences(session, in_backup) == []


def test_a_changed_value_is_noticed(newest: Session, key_probes: list[Probe]) -> None:
    newest.db.put(KEY, b"version 18")
    assert differences(newest, key_probes) == [
        'keys ["log/keys/"]: log/keys/versions: expected version 19, found version 18'
    ]


def test_a_missing_key_is_noticed(newest: Session, key_probes: list[Probe]) -> None:
    newest.db.delete(KEY)
    assert differences(newest, key_probes) == [
        'keys ["log/keys/"]: log/keys/versions: expected version 19, found nothing'
    ]


def test_a_different_reply_is_noticed(newest: Session) -> None:
    probe = Probe("redis", ["SMEMBERS", "log/set"], ["a", "b", "c"])
    assert differences(newest, [probe]) == [
        """redis ["SMEMBERS", "log/set"]: expected ['a', 'b', 'c'], found ['a', 'c']"""
    ]
