"""Refuses survivors whose data have different histories. Nodes that were founded again on empty disks have the cluster
id, region ids and log positions of the real cluster, so a plan could choose their replicas instead of the replicas with
the real data.

Every data directory has a random nonce, and the registry lists the nonces of all stores. Two stores have the same
history if they agree on every nonce that both know. A recovery gives its survivors new nonces, so a store that took no
part in a recovery is compared with the nonces from before that recovery.
"""

from collections.abc import Sequence
from itertools import combinations
from typing import NamedTuple

from nokv.proto.ids import StoreId, Ts
from nokv.proto.stores import LOST_NONCE_PREFIX
from nokv.recovery.control_plane import COUNTER_GAP, load_state
from nokv.recovery.survey import Survey


class _History(NamedTuple):
    """What one store knows about its history."""

    store_id: StoreId
    recoveries: int
    nonces: dict[StoreId, bytes]
    former_nonces: dict[StoreId, bytes]
    """The nonces that the lost stores and this store had before the last recovery."""
    origin: Ts | None
    """The first timestamp of the history. It is 0 if the first version of NoKV has issued it, and None if the store
    knows of no timestamp."""

    @property
    def own_nonce(self) -> bytes:
        return self.nonces[self.store_id]


def history_fault(surveys: Sequence[Survey]) -> str:
    """Why these stores of one cluster id do not belong together, with the remedy; "" if they do."""
    for one, other in combinations(map(_history_of, surveys), 2):
        if _is_shared(one, other):
            continue
        fault = f"store {one.store_id} and store {other.store_id} have the same cluster id, but different histories"
        if one.recoveries and other.recoveries:
            return f"{fault}: they were recovered with separate plans; use the directories that these recoveries kept"
        return (
            f"{fault}: {_founded_again(one, other)} was founded again on an empty disk; leave it out, and save its "
            "keys with nokv-node backup --data-dir if programs have written to it"
        )
    return ""


def _history_of(survey: Survey) -> _History:
    control = survey.control
    state = load_state(() if control is None else control.records)
    known = {id_: nonce.removeprefix(LOST_NONCE_PREFIX) for id_, nonce in state.nonces()}
    lost = {id_: known[id_] for id_, nonce in state.nonces() if nonce.startswith(LOST_NONCE_PREFIX)}
    return _History(
        survey.store_id,
        0 if control is None else control.memberships[-1].epoch.conf_ver // COUNTER_GAP,
        known | {survey.store_id: survey.nonce},
        lost | {survey.store_id: survey.former_nonce},
        state.tso_origin if state.tso_ahead else None,
    )


def _is_shared(one: _History, other: _History) -> bool:
    older, newer = sorted((one, other), key=lambda history: history.recoveries)
    # A store that has joined after a recovery has `recoveries` 0 until it receives the state of group 0. Such a store
    # can be recognised, because it knows only its own nonce, and the other store lists the same nonce for it.
    has_joined = older.nonces == {older.store_id: newer.nonces.get(older.store_id)}
    is_same_age = older.recoveries == newer.recoveries or has_joined
    known = newer.nonces if is_same_age else newer.former_nonces
    matches = [known[id_] == nonce for id_, nonce in older.nonces.items() if nonce and known.get(id_)]
    if matches:
        return all(matches)
    # There is no nonce to compare, so compare the origins (the first timestamps of the histories). The first version of
    # NoKV had no nonces, and version 0.3 recorded them only some seconds after the first start.
    return is_same_age and (one.origin == other.origin or None in (one.origin, other.origin))


def _founded_again(one: _History, other: _History) -> str:
    """Name the store that was founded again, for a message. This is the store that the other store knows by a different
    nonce. If that holds for both stores or for neither, the result is "one of them"."""
    replaced = [
        history.store_id
        for history, witness in ((one, other), (other, one))
        if witness.nonces.get(history.store_id, history.own_nonce) != history.own_nonce
    ]
    return f"store {replaced[0]}" if len(replaced) == 1 else "one of them"
