"""Chooses the replica from which each key is recovered. Survivors may have seen different numbers of splits and merges,
so their regions can overlap. The key space is therefore cut at the boundaries of all replicas, and a replica is chosen
for each resulting range.

1. The replica with the highest region version belongs to the region that owned the keys most recently. Each change of a
   range raises the version, and a region accepts no writes to keys that it has given up.
2. Among the replicas of this region, the log with the highest last term and index wins, as in an election. This log has
   every entry that another replica knows to be committed.
3. Among replicas with equal data, those with a damaged value are used only if there is no other.
"""

from bisect import bisect_left
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import NamedTuple

from nokv.proto.ids import StoreId
from nokv.proto.region import Region
from nokv.recovery.survey import ReplicaSurvey
from nokv.region.membership import quorum_fault


class Candidate(NamedTuple):
    """A replica on a survivor."""

    store_id: StoreId
    replica: ReplicaSurvey


class Choice(NamedTuple):
    """The source of the keys from `start` to `end`."""

    start: bytes
    end: bytes
    equal: tuple[Candidate, ...]
    """The chosen replica, followed by the other replicas with the same data. Empty if no survivor has the keys."""
    is_complete: bool
    """Whether the survivors are a majority of the region, so that the chosen replica has every acknowledged write."""

    def covers(self, key: bytes) -> bool:
        """Whether a key is in this range."""
        return self.start <= key and (not self.end or key < self.end)


def choose_replicas(replicas: Mapping[StoreId, Sequence[ReplicaSurvey]], trusted: Container[StoreId]) -> list[Choice]:
    """The choices for all keys, in key order. `trusted` contains the survivors that still have all entries that they
    have ever acknowledged."""
    candidates = [Candidate(store_id, replica) for store_id, own in sorted(replicas.items()) for replica in own]
    regions = [candidate.replica.region for candidate in candidates]
    starts = sorted({b"", *(region.start for region in regions), *(region.end for region in regions)})
    covering: list[list[Candidate]] = [[] for _ in starts]
    for candidate, region in zip(candidates, regions, strict=True):
        behind = bisect_left(starts, region.end) if region.end else len(starts)
        for at in range(bisect_left(starts, region.start), behind):
            covering[at].append(candidate)
    choices: list[Choice] = []
    for start, end, found in zip(starts, [*starts[1:], b""], covering, strict=True):
        choice = _choose(start, end, found, trusted)
        if choices and choices[-1][2:] == choice[2:]:
            choice = choice._replace(start=choices.pop().start)
        choices.append(choice)
    return choices


def _choose(start: bytes, end: bytes, covering: Sequence[Candidate], trusted: Container[StoreId]) -> Choice:
    if not covering:
        return Choice(start, end, (), is_complete=False)
    newest = max((one.replica.region for one in covering), key=lambda region: region.epoch.version)
    same = [one for one in covering if one.replica.region.id == newest.id]
    same.sort(key=lambda one: (one.replica.last, one.replica.region.epoch), reverse=True)
    best = same[0].replica
    present = {one.store_id for one in same if one.store_id in trusted}
    is_complete = best.is_final and has_majority(best.memberships, present)
    equal = tuple(one for one in same if one.replica.content == best.content)
    sound = tuple(one for one in equal if not one.replica.is_damaged)
    return Choice(start, end, sound or equal, is_complete)


def has_majority(memberships: Iterable[Region], stores: Container[StoreId]) -> bool:
    """Whether the replicas on these stores are a quorum in each of the memberships."""
    return not any(
        quorum_fault(region, {peer.id for peer in region.peers if peer.store_id in stores}) for region in memberships
    )
