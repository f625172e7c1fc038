"""Makes the plan of a recovery from the surveys of all survivors. The plan contains every decision, so that each
survivor can carry out its part alone. It is also the source of the report.
"""

from collections.abc import Iterator, Sequence
from enum import Enum
from hashlib import sha256
from itertools import count, pairwise
from typing import Final

import msgspec
from msgspec import Struct

from nokv.control.replicated.state import ControlState
from nokv.proto.ids import LATEST, ClusterId, LogIndex, PeerId, RegionId, StoreId, Term, Ts, WorkerId, ts_of
from nokv.proto.region import Peer, Region, RegionEpoch
from nokv.proto.stores import StoreInfo, StoreState
from nokv.recovery import control_plane
from nokv.recovery.control_plane import COUNTER_GAP, ID_GAP
from nokv.recovery.histories import history_fault
from nokv.recovery.ranges import Choice, choose_replicas, has_majority
from nokv.recovery.survey import ControlSurvey, Position, Survey
from nokv.recovery.transactions import Transaction, counted_after, examine_transactions
from nokv.storage.datadir import NONCE_BYTES

SLACK_MS: Final = 5000
"""A safety margin that is subtracted from the time up to which a range is complete. Timestamps can be up to
TSO_WINDOW_MS ahead of the clocks, and a write can have a commit timestamp that is a little older than its
acknowledgement."""
EMPTY_REPLICAS: Final = 3
"""Maximum number of replicas of a region for a range that no survivor has."""


class RecoveryRefusedError(Exception):
    """The recovery cannot or need not be done in this way. Nothing was changed, and the text says what to do."""


class Loss(Enum):
    """The acknowledged writes that a range or the control plane may lack."""

    NONE = "none"
    RECENT = "recent"
    ALL = "all"


class PlannedRange(Struct, frozen=True):
    """A key range, which becomes a new region."""

    region: Region
    workers: tuple[WorkerId, ...]
    """The worker of each replica of `region`."""
    loss: Loss
    old_regions: tuple[RegionId, ...]
    """The region of the chosen replica. If no replica has survived, the regions that the region directory of group 0
    lists for the range."""
    complete_until: Ts
    """Writes after this timestamp may be missing. Set only with Loss.RECENT."""
    unconfirmed: int
    """With Loss.RECENT: the number of applied log entries that the region may never have committed."""
    is_damaged: bool = False
    """Whether the chosen replicas have a value that cannot be read."""


class PlannedControl(Struct, frozen=True):
    """The new state of group 0. `source` is the store from whose replica it was derived."""

    source: StoreId
    loss: Loss
    complete_until: Ts
    region: Region
    position: Position
    """The new log begins after this entry."""
    records: tuple[tuple[bytes, bytes], ...]


class Survivor(Struct, frozen=True):
    """A store that takes part in the recovery, with the `fingerprint` from its survey and the new `nonce` of its
    directory."""

    store_id: StoreId
    fingerprint: bytes
    nonce: bytes


class Plan(Struct, frozen=True, tag="nokv.recovery-plan.v1", tag_field="schema"):
    """All decisions of a recovery."""

    cluster_id: ClusterId
    survivors: tuple[Survivor, ...]
    lost: tuple[StoreInfo, ...]
    control: PlannedControl
    ranges: tuple[PlannedRange, ...]
    transactions: tuple[Transaction, ...]
    unlisted_until: Ts
    """Transactions up to this timestamp may be incomplete without being in `transactions`. The value is 0 if
    `transactions` lacks no such transaction."""
    origin: Ts
    """The first timestamp after the recovery."""
    wall_ms: int
    """The highest wall clock time that a survivor's machine showed during its survey."""
    oracle_ms: int
    """The latest time that the lost oracle can show (see control_plane.oracle_time_ms)."""

    def digest(self) -> bytes:
        """Identifies the plan."""
        return sha256(msgspec.msgpack.encode(self)).digest()

    def survivor(self, store_id: StoreId) -> Survivor | None:
        """The survivor with this id, or None."""
        return next((one for one in self.survivors if one.store_id == store_id), None)


def make_plan(surveys: Sequence[Survey], *, above: Ts, secret: bytes, needs_loss: bool = True) -> Plan:
    """The plan for these survivors. All other stores are lost.

    Args:
        above: a timestamp that the lost stores are known to have issued, or 0.
        secret: random bytes, from which the new nonces are derived.
        needs_loss: refuse survivors that are a majority of all groups. A backup of stopped nodes passes False.

    Raises:
        RecoveryRefusedError: the surveys do not belong together, or no majority is lost.
    """
    surveys = sorted(surveys, key=lambda survey: survey.store_id)
    check_survivors(surveys)
    check_histories(surveys)
    survivors = [survey.store_id for survey in surveys]
    source, control = best_control(surveys)
    state = control_plane.load_state(control.records)
    lost = tuple(store for store in state.stores() if store.id not in survivors)

    trusted = trusted_stores(surveys, state)
    choices = choose_replicas({survey.store_id: survey.replicas for survey in surveys}, trusted)
    with_control = {survey.store_id for survey in surveys if survey.control}
    has_control = has_majority(control.memberships, with_control & trusted)
    if needs_loss and has_control and all(choice.is_complete for choice in choices):
        raise _needless_recovery(lost)

    ids, epoch = _unused_ids_and_epoch(state, surveys)
    ranges = tuple(_plan_range(choice, state, survivors, ids, epoch) for choice in choices)

    nonces = {store_id: sha256(b"%b %d" % (secret, store_id)).digest()[:NONCE_BYTES] for store_id in survivors}
    origin = control_plane.first_timestamp(surveys, above)
    records = control_plane.new_records(
        control,
        nonces=nonces,
        regions=[planned.region for planned in ranges],
        origin=origin,
        next_id=next(ids),
        # The survivors' replicas of group 0 may have missed a raise of the data format. So take the format from the
        # data directories, which are all raised before group 0 records the new format.
        data_format=min(survey.facts.data_format for survey in surveys),
    )
    term, index = control.last
    planned_control = PlannedControl(
        source=source,
        loss=Loss.NONE if has_control else Loss.RECENT,
        complete_until=_with_slack(control.tso_ahead),
        region=control_plane.new_group_zero(control.memberships[-1], sorted(survivors, key=lambda id_: id_ != source)),
        position=(Term(term + COUNTER_GAP), LogIndex(index + ID_GAP)),
        records=records,
    )

    complete_until = _transactions_complete_until(ranges)
    listed_after = counted_after(choices, surveys)
    return Plan(
        cluster_id=surveys[0].cluster_id,
        survivors=tuple(Survivor(survey.store_id, survey.fingerprint, nonces[survey.store_id]) for survey in surveys),
        lost=lost,
        control=planned_control,
        ranges=ranges,
        transactions=examine_transactions(choices, surveys, complete_until),
        unlisted_until=listed_after if listed_after > complete_until else Ts(0),
        origin=origin,
        wall_ms=max(survey.facts.wall_ms for survey in surveys),
        oracle_ms=control_plane.oracle_time_ms(surveys),
    )


def check_survivors(surveys: Sequence[Survey]) -> None:
    """Raise RecoveryRefusedError unless these are different stores of one cluster, ordered by their ids."""
    first = surveys[0]
    for before, survey in pairwise(surveys):
        if survey.cluster_id != first.cluster_id:
            raise RecoveryRefusedError(
                f"store {first.store_id} belongs to cluster {first.cluster_id}, and store {survey.store_id} to cluster "
                f"{survey.cluster_id}: name only nodes of one cluster"
            )
        if survey.store_id == before.store_id:
            raise RecoveryRefusedError(f"store {survey.store_id} is named twice: use only its newest data directory")
    for survey in surveys:
        if survey.awaits_founders:
            raise RecoveryRefusedError(
                f"store {survey.store_id} has no data: it was started on an empty disk, and has only waited for the "
                "other founders; leave it out"
            )


def check_histories(surveys: Sequence[Survey]) -> None:
    """Raise RecoveryRefusedError unless these stores have the same history."""
    if fault := history_fault(surveys):
        raise RecoveryRefusedError(fault)


def best_control(surveys: Sequence[Survey]) -> tuple[StoreId, ControlSurvey]:
    """The most advanced replica of group 0, and its store. Raises RecoveryRefusedError."""
    replicas = [(survey.store_id, survey.control) for survey in surveys if survey.control is not None]
    if not replicas:
        raise RecoveryRefusedError("none of these nodes has received the state of the control plane: restore a backup")
    return max(replicas, key=lambda one: one[1].last)


def trusted_stores(surveys: Sequence[Survey], state: ControlState) -> set[StoreId]:
    """The survivors that still have the data directory that group 0 has registered, and not an older image of it.

    Raises:
        RecoveryRefusedError: a survivor is not a member of the cluster.
    """
    trusted = set()
    for survey in surveys:
        record = state.store_record(survey.store_id)
        if record is None or record.state is StoreState.TOMBSTONE:
            why = "is not known to the other survivors" if record is None else "has left the cluster"
            raise RecoveryRefusedError(f"store {survey.store_id} {why}: leave it out")
        is_current = survey.facts.start.count >= record.start.count and not record.disk_reverted
        if is_current and not survey.is_retired and record.nonce in (b"", survey.nonce):
            trusted.add(survey.store_id)
    return trusted


def _needless_recovery(lost: Sequence[StoreInfo]) -> RecoveryRefusedError:
    text = "no recovery is needed: these nodes are a majority of the control plane and of every region; start them"
    if lost:
        text += f", and remove each lost node with nokv-node decommission {lost[0].id} --force"
    return RecoveryRefusedError(text)


def _unused_ids_and_epoch(state: ControlState, surveys: Sequence[Survey]) -> tuple[Iterator[int], RegionEpoch]:
    """Ids and an epoch far above all that the survivors know."""
    known = [*state.directory, *(replica.region for survey in surveys for replica in survey.replicas)]
    highest_id = max([state.next_id, *(peer.id for region in known for peer in region.peers)])
    highest_version = max((region.epoch.version for region in known), default=0)
    return count(highest_id + ID_GAP), RegionEpoch(highest_version + COUNTER_GAP, 1)


def _transactions_complete_until(ranges: Sequence[PlannedRange]) -> Ts:
    # With only one range, no committed transaction can be incomplete. All its writes precede its commit in the same
    # log, so a replica that has the commit also has the writes.
    if len(ranges) == 1:
        return LATEST
    return min((planned.complete_until for planned in ranges if planned.loss is not Loss.NONE), default=LATEST)


def _plan_range(
    choice: Choice, state: ControlState, survivors: Sequence[StoreId], ids: Iterator[int], epoch: RegionEpoch
) -> PlannedRange:
    places = {one.store_id: one.replica.worker_id for one in choice.equal}
    places = places or dict.fromkeys(survivors[:EMPTY_REPLICAS], WorkerId(0))
    region_id = RegionId(next(ids))
    peers = tuple(Peer(PeerId(next(ids)), store_id) for store_id in places)
    listed = state.directory.at(choice.start)
    old = choice.equal[0].replica.region if choice.equal else listed
    if old is None or old.start != choice.start:
        old = listed if listed is not None and listed.start == choice.start else None
    region = Region(region_id, choice.start, choice.end, epoch, peers, automatic_start=not old or old.automatic_start)
    workers = tuple(places.values())
    if not choice.equal:
        old_regions = tuple(one.id for one in state.directory if one.overlaps(region))
        return PlannedRange(region, workers, Loss.ALL, old_regions, Ts(0), 0)
    replica = choice.equal[0].replica
    if choice.is_complete:
        return PlannedRange(region, workers, Loss.NONE, (replica.region.id,), Ts(0), 0, replica.is_damaged)
    complete_until = _with_slack(max(replica.issued_ts, state.tso_origin))
    return PlannedRange(
        region, workers, Loss.RECENT, (replica.region.id,), complete_until, replica.unconfirmed, replica.is_damaged
    )


def _with_slack(ts: Ts) -> Ts:
    return Ts(max(0, ts - ts_of(SLACK_MS)))
