"""Regions and stores for tests of the control plane and the manifest."""

from nokv.control.replicated.state import ControlState
from nokv.proto.control import StoreInfo
from nokv.proto.ids import PeerId, RegionId, StoreId
from nokv.proto.labels import Labels
from nokv.proto.region import Peer, PeerRole, Region, RegionEpoch, RegionState
from nokv.storage.engine import ColumnFamily, Engine
from nokv.storage.keys import CONTROL_PREFIX, prefix_bounds


def region(
    region_id: int,
    start: bytes = b"",
    end: bytes = b"",
    *,
    version: int = 1,
    conf_ver: int = 1,
    stores: tuple[int, ...] = (1, 2, 3),
    learners: tuple[int, ...] = (),
    state: RegionState = RegionState.RUNNING,
) -> Region:
    """A region. The peer on store s has the id 100 * region id + s."""
    peers = tuple(
        Peer(PeerId(100 * region_id + s), StoreId(s), PeerRole.LEARNER if s in learners else PeerRole.VOTER)
        for s in stores
    )
    return Region(RegionId(region_id), start, end, RegionEpoch(version, conf_ver), peers, state)


def store(store_id: int, *, port: int = 7000) -> StoreInfo:
    """A store on 127.0.0.1, whose ports depend on its id."""
    return StoreInfo(StoreId(store_id), f"127.0.0.1:{port + 10 * store_id}", f"127.0.0.1:{port + 10 * store_id + 1}")


def labelled(text: str) -> dict[StoreId, Labels]:
    """The labels of stores 1, 2 and so on, from words such as "a", "a/rack/host" and "-" for none."""
    return {StoreId(at): Labels(*word.strip("-").split("/")) for at, word in enumerate(text.split(), start=1)}


def three_regions() -> tuple[Region, ...]:
    """Three regions that tile the key space: region 1 up to "h", region 2 up to "p", and region 3 with the remaining
    keys."""
    return region(1, b"", b"h"), region(2, b"h", b"p"), region(3, b"p", b"")


def copy_state(behind: ControlState, into: Engine, ahead: Engine) -> None:
    """Replace the state of `behind` by the state of `ahead`, as a Raft snapshot does. `into` is the engine of
    `behind`."""
    bounds = prefix_bounds(CONTROL_PREFIX)
    for key, _value in list(into.scan(ColumnFamily.META, *bounds)):
        into.delete(ColumnFamily.META, key)
    for key, value in ahead.scan(ColumnFamily.META, *bounds):
        into.put(ColumnFamily.META, key, value)
    behind.reload()


def snapshot_of(state: ControlState) -> dict[str, object]:
    """The complete state, without leader hints. It is equal on all replicas with the same applied index."""
    return {
        "tso_ahead": state.tso_ahead,
        "next_id": state.next_id,
        "stores": state.stores(),
        "store_records": tuple(state.store_records().items()),
        "regions": tuple(state.directory),
        "safe_point": state.safe_point,
        "data_format": state.data_format,
        "records": state.records,
    }
