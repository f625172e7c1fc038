"""The state of group 0 after a recovery. It begins as the state of the most advanced surviving replica, so records that
a recovery does not know, such as users and settings, stay as they are.

The lost stores may have continued without the survivors. Timestamps, ids, versions of regions and the term of group 0
must never repeat. So they all restart above the highest values that the lost stores can have reached.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from nokv.control.leader.tso import TSO_WINDOW_MS
from nokv.control.replicated.safe_point import SafePoint
from nokv.control.replicated.state import ControlState
from nokv.proto.frame import encode_body
from nokv.proto.ids import GROUP_ZERO, PeerId, StoreId, Ts, physical_ms, ts_of
from nokv.proto.region import Peer, PeerRole, Region, RegionEpoch
from nokv.proto.stores import LOST_NONCE_PREFIX, StoreRecord, StoreState
from nokv.recovery.survey import ControlSurvey, Survey
from nokv.storage import keys
from nokv.storage.engine import ColumnFamily
from nokv.storage.memory_engine import MemoryEngine

MARGIN_MS: Final = 4 * TSO_WINDOW_MS
"""How far the lost oracle may have been ahead of the estimate: each crash of its leader moves the oracle forward by up
to TSO_WINDOW_MS, and clocks differ. The new oracle skips this margin, which makes values with a TTL expire early by the
same amount. So the margin must stay small."""
ID_GAP: Final = 1_000_000_000
"""New ids skip this many values, which is more than the lost stores can have allocated."""
COUNTER_GAP: Final = 1_000_000
"""Terms and region versions skip this many values, which is more than the lost stores can have used for elections or
for changes of one range."""
VOTERS_MAX: Final = 5
"""The default of `manifest.voters_max`. Further survivors begin as learners."""


def load_state(records: Iterable[tuple[bytes, bytes]]) -> ControlState:
    """The state of group 0 from its stored form. Raises CorruptionError."""
    engine = MemoryEngine()
    for key, value in records:
        engine.put(ColumnFamily.META, key, value)
    return ControlState(engine)


def oracle_time_ms(surveys: Iterable[Survey]) -> int:
    """The latest time that the lost timestamp oracle could show if it still ran, estimated from the newest timestamps
    in the data and the time since they were written. `first_timestamp` also considers the wall clocks."""
    known = [0]
    for survey in surveys:
        known += [physical_ms(replica.newest_ts) for replica in survey.replicas]
        if survey.control is not None and survey.control.tso_ahead:
            known.append(physical_ms(survey.control.tso_ahead) + survey.facts.control_idle_ms)
    return max(known)


def first_timestamp(surveys: Sequence[Survey], above: Ts) -> Ts:
    """The origin of the new history, which is higher than `above` and than all timestamps of the lost oracle.

    The oracle follows the clocks unless it is ahead of them, so the higher of two estimates is used: the survivors'
    clocks, and `oracle_time_ms`.
    """
    by_clocks_ms = max(survey.facts.wall_ms for survey in surveys) + TSO_WINDOW_MS
    return ts_of(max(max(by_clocks_ms, oracle_time_ms(surveys)) + MARGIN_MS, physical_ms(above) + 1))


def backup_time(surveys: Sequence[Survey], *, has_control: bool) -> tuple[Ts, int]:
    """The timestamp of a backup of stopped nodes, and the time of their clocks at which the oracle would issue it.

    Unless they are a majority of the control plane (`has_control`), other nodes may have issued later timestamps, so
    the timestamp needs the safety margin of a recovery. Both times get that margin: a restore takes their difference
    for the lead of the oracle, and subtracts it from each time to live.
    """
    wall_ms = max(survey.facts.wall_ms for survey in surveys)
    oracle_ms = max(oracle_time_ms(surveys), wall_ms) + 1
    ts = ts_of(oracle_ms) if has_control else first_timestamp(surveys, Ts(0))
    return ts, wall_ms + physical_ms(ts) - oracle_ms


def new_group_zero(old: Region, survivors: Sequence[StoreId]) -> Region:
    """The members of group 0: all survivors, of which an odd number vote."""
    voters = min(VOTERS_MAX, len(survivors) - (len(survivors) + 1) % 2)
    peers = tuple(
        Peer(PeerId(store_id), store_id, PeerRole.VOTER if at < voters else PeerRole.LEARNER)
        for at, store_id in enumerate(survivors)
    )
    return Region(GROUP_ZERO, b"", b"", RegionEpoch(old.epoch.version, old.epoch.conf_ver + COUNTER_GAP), peers)


def new_records(
    control: ControlSurvey,
    *,
    nonces: Mapping[StoreId, bytes],
    regions: Iterable[Region],
    origin: Ts,
    next_id: int,
    data_format: int,
) -> tuple[tuple[bytes, bytes], ...]:
    """The stored form of the new state. `nonces` maps each survivor to the new nonce of its directory."""
    state = load_state(control.records)
    records = {key: value for key, value in control.records if not key.startswith(keys.CONTROL_REGION_PREFIX)}
    records.pop(keys.CONTROL_TSO_RELEASE_KEY, None)
    changes: dict[bytes, object] = {keys.control_region_key(region.id): region for region in regions}
    changes |= {
        keys.CONTROL_TSO_KEY: origin,
        keys.CONTROL_TSO_ORIGIN_KEY: origin,
        keys.CONTROL_NEXT_ID_KEY: next_id,
        keys.CONTROL_FORMAT_KEY: max(state.data_format, data_format),
        # Garbage collection stays off until the regions have reported again that no old lock is left.
        keys.CONTROL_SAFE_POINT_KEY: SafePoint(origin),
    }
    for store in state.stores():
        record = state.store_record(store.id) or StoreRecord()
        if store.id in nonces:
            record = replace(
                record, state=StoreState.UP, nonce=nonces[store.id], start=StoreRecord().start, disk_reverted=False
            )
        else:
            record = replace(record, state=StoreState.TOMBSTONE, nonce=LOST_NONCE_PREFIX + record.nonce, last=store)
            del records[keys.control_store_key(store.id)]
        changes[keys.control_store_state_key(store.id)] = record
    return tuple(sorted((records | {key: encode_body(value) for key, value in changes.items()}).items()))
