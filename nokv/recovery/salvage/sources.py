"""Chooses the replica from which each key is saved, and decides the locks.

The replicas with complete logs are compared as in a recovery (ranges.py). A key is intact if they are a majority, and a
replica with the same data as the best of them has no damage at this key. Otherwise the key is doubtful, and comes from
the most advanced replica that can read it.
"""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from nokv.mvcc.key_state import outcome_of
from nokv.mvcc.records import LockRecord, decode_lock
from nokv.mvcc.two_phase.commit import commit_lock
from nokv.proto.ids import ClusterId, StoreId, Ts
from nokv.recovery.control_plane import backup_time, load_state
from nokv.recovery.plan import best_control, check_histories, check_survivors, trusted_stores
from nokv.recovery.ranges import Choice, choose_replicas, has_majority
from nokv.recovery.salvage.key_ranges import Bounds, KeyRanges, only
from nokv.recovery.salvage.store import SalvagedReplica, SalvagedStore
from nokv.recovery.survey import ControlSurvey, Survey
from nokv.storage.engine import ColumnFamily
from nokv.storage.keys import decode_key, encode_bounds, encode_key


class Source(NamedTuple):
    """The replica from which a range is saved."""

    start: bytes
    end: bytes
    replica: SalvagedReplica


class UndecidedLock(NamedTuple):
    """A lock whose transaction may have committed. Its key keeps the earlier value."""

    key: bytes
    primary: bytes
    start_ts: Ts


class Salvage(NamedTuple):
    """All that some directories still have. The keys without a source are missing."""

    cluster_id: ClusterId
    ts: Ts
    """A timestamp above all commits."""
    wall_ms: int
    """The wall-clock time at which the oracle would issue `ts`."""
    control: ControlSurvey | None
    """None if no directory has a readable state of the control plane."""
    sources: Sequence[Source]
    doubtful: Sequence[Bounds]
    locks: Sequence[UndecidedLock]
    findings: Sequence[str]


def combine(stores: Sequence[SalvagedStore]) -> Salvage:
    """Choose the sources, and commit the locks of committed transactions in their databases.

    Raises:
        RecoveryRefusedError: the stores do not belong together.
    """
    stores = sorted(stores, key=lambda store: store.survey.store_id)
    surveys = [store.survey for store in stores]
    with_control = [survey for survey in surveys if survey.control is not None]
    check_survivors(surveys)
    check_histories(with_control)
    control = best_control(with_control)[1] if with_control else None
    trusted = _trusted(surveys, control)

    complete_logs = {
        store.survey.store_id: [one.survey for one in store.replicas if one.survey and one.has_all_entries]
        for store in stores
    }
    replicas = [replica for store in stores for replica in store.replicas]
    doubtful = KeyRanges()
    choices = choose_replicas(complete_logs, trusted)
    sources = [source for choice in choices for source in _sources(choice, replicas, doubtful)]
    locks = _decide_locks(sources, doubtful)

    voters = trusted & {survey.store_id for survey in with_control}
    has_control = control is not None and has_majority(control.memberships, voters)
    ts, wall_ms = backup_time(surveys, has_control=has_control)
    return Salvage(
        cluster_id=surveys[0].cluster_id,
        ts=ts,
        wall_ms=wall_ms,
        control=control,
        sources=sources,
        doubtful=list(doubtful),
        locks=locks,
        findings=[text for store in stores for text in store.findings],
    )


def _trusted(surveys: Sequence[Survey], control: ControlSurvey | None) -> set[StoreId]:
    """Without the control plane, a disk that was rolled back cannot be recognised."""
    if control is None:
        return {survey.store_id for survey in surveys}
    return trusted_stores(surveys, load_state(control.records))


def _sources(choice: Choice, replicas: Sequence[SalvagedReplica], doubtful: KeyRanges) -> list[Source]:
    """The sources of the keys of a choice. The doubtful ranges among them are added to `doubtful`."""
    whole = KeyRanges([(choice.start, choice.end)])
    candidates = [one for one in replicas if whole.overlaps((one.region.start, one.region.end))]
    sources: list[Source] = []
    for start, end in pairwise([*_boundaries(choice, candidates), choice.end]):
        best, is_intact = _best_for(start, choice, candidates)
        if best is None:
            continue
        if not is_intact:
            doubtful.add((start, end))
        continues = bool(sources) and sources[-1].replica is best and sources[-1].end == start
        sources.append(Source(sources.pop().start if continues else start, end, best))
    return sources


def _best_for(key: bytes, choice: Choice, candidates: Sequence[SalvagedReplica]) -> tuple[SalvagedReplica | None, bool]:
    """The replica from which to save a key, or None if the key is missing, and whether the key is intact there."""
    readable = [one for one in candidates if one.region.covers(key) and key not in one.losses.missing]
    intact = [one for one in readable if _is_current(one, choice) and key not in one.losses.doubtful]
    if intact:
        return intact[0], True
    return max(readable, key=lambda one: (one.progress, key not in one.losses.doubtful), default=None), False


def _boundaries(choice: Choice, candidates: Sequence[SalvagedReplica]) -> list[bytes]:
    """The keys of a choice at which the state of a candidate changes, in key order."""
    found = {choice.start}
    for one in candidates:
        region = (one.region.start, one.region.end)
        for bounds in (region, *one.losses.missing.within(region), *one.losses.doubtful.within(region)):
            found.update(filter(choice.covers, bounds))
    return sorted(found)


def _is_current(replica: SalvagedReplica, choice: Choice) -> bool:
    """Whether a replica has applied every acknowledged write of a range."""
    if not choice.is_complete or replica.survey is None:
        return False
    best = choice.equal[0].replica
    has_same_log = replica.survey.is_final and replica.survey.last == best.last
    return replica.region.id == best.region.id and (has_same_log or replica.survey.content == best.content)


def _decide_locks(sources: Sequence[Source], doubtful: KeyRanges) -> list[UndecidedLock]:
    """Commit the locks of committed transactions. Returns the locks whose outcome is unknown, and adds their keys to
    `doubtful`."""
    undecided = []
    for start, end, replica in sources:
        for encoded, raw in list(replica.engine.scan(ColumnFamily.LOCK, *encode_bounds(start, end))):
            lock = decode_lock(raw)
            commit_ts = _outcome(lock, sources, doubtful)
            if commit_ts is None:
                undecided.append(UndecidedLock(decode_key(encoded), lock.primary, lock.start_ts))
            elif commit_ts:
                commit_lock(replica.engine, encoded, lock, max(commit_ts, lock.min_commit_ts))
    for one in undecided:
        doubtful.add(only(one.key))
    return undecided


def _outcome(lock: LockRecord, sources: Sequence[Source], doubtful: KeyRanges) -> Ts | None:
    """The commit timestamp of a lock's transaction, 0 if it has not committed, or None if that is unknown."""
    primary = lock.primary
    start, end, replica = sources[bisect_right(sources, primary, key=lambda source: source.start) - 1]
    if primary not in KeyRanges([(start, end)]):
        return None
    encoded = encode_key(primary)
    outcome = outcome_of(replica.engine, encoded, lock.start_ts)
    if outcome is not None or primary in doubtful:
        return outcome
    held = replica.engine.get(ColumnFamily.LOCK, encoded)
    is_held = held is not None and decode_lock(held).start_ts == lock.start_ts
    return Ts(0) if is_held or primary not in replica.losses.incomplete else None
