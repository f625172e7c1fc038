"""Transactions that need data format 2, one for each of its kinds of requests. A cluster must refuse them while a node
does not know that format or holds a lower one, and commit them otherwise. Expiry times need format 5 only to be
exact."""

import time
from collections.abc import Set
from typing import Final

import nokv
from nokv.proto.ids import Ts, physical_ms
from nokv.testing.cluster import ClusterError

FORMAT: Final = 2
KEYS: Final = (b"\x01format", b"\x80format", b"\xfeformat")
"""Keys of three regions."""
REFUSAL_S_MAX: Final = 5.0
"""Far below the timeout of the client, and enough for a busy machine."""


def add_in_one_region(tx: nokv.Txn) -> None:
    """Commits with KV_EXTENDED_ONE_PHASE."""
    tx.add(KEYS[0])


def add_in_two_regions(tx: nokv.Txn) -> None:
    """Locks a key as every version does, and then sends KV_PREWRITE_UPDATES."""
    tx.put(KEYS[2], b"0")
    tx.add(KEYS[0])
    tx.add(KEYS[1])


def copy_to_another_region(tx: nokv.Txn) -> None:
    """Locks a key as every version does, and then sends KV_REFRESH."""
    tx.put(KEYS[2], tx.get(KEYS[0]) or b"absent")


TRANSACTIONS: Final = (add_in_one_region, add_in_two_regions, copy_to_another_region)


def expect_refusal(db: nokv.Client, outdated: Set[int], holding: Set[int]) -> None:
    """Each transaction must fail at once, name the stores that prevent it, and write nothing. Raises ClusterError."""
    state = f"stores {sorted(outdated)} are outdated and stores {sorted(holding)} hold the format"
    for transaction in TRANSACTIONS:
        began_s = time.monotonic()
        try:
            db.run(transaction, isolation="serializable")
        except nokv.UpgradeRequiredError as error:
            took_s = time.monotonic() - began_s
            is_named = (set(error.outdated), set(error.holding)) == (outdated, holding)
            if not is_named or error.outcome != "not_applied" or took_s > REFUSAL_S_MAX:
                found = f"outcome {error.outcome} after {took_s:.1f} s: {error}"
                raise ClusterError(f"{state}, but the error has {found}") from error
        else:
            raise ClusterError(f"{transaction.__name__} has committed although {state}")
    if written := db.get_many(KEYS):
        raise ClusterError(f"refused transactions have written {written}")


def expect_commits(db: nokv.Client) -> None:
    """Each transaction must take effect once. Raises ClusterError and NokvError."""
    for key in KEYS:
        db.delete(key)
    for transaction in TRANSACTIONS:
        db.run(transaction, isolation="serializable")
    if (found := db.get_many(KEYS)) != dict(zip(KEYS, (b"2", b"1", b"2"), strict=True)):
        raise ClusterError(f"the transactions of data format {FORMAT} have written {found}")


def expect_expiry_times(db: nokv.Client, *, exact: bool) -> None:
    """`put_until` must commit in one region and in three, and report its delay. Raises ClusterError and NokvError."""

    def put(tx: nokv.Txn, keys: tuple[bytes, ...]) -> tuple[nokv.Txn, int]:
        expire_ms = physical_ms(Ts(tx.start_ts)) + 3_600_000
        for key in keys:
            tx.put_until(key, b"0", expire_ms)
        return tx, expire_ms

    for keys in (KEYS[:1], KEYS):
        tx, expire_ms = db.run(put, keys)
        delays = {pair.expire_ms - expire_ms for key in keys for pair in db.scan(prefix=key)}
        if delays != {0 if exact else tx.expiry_delay_ms}:
            raise ClusterError(f"values expire {delays} ms late, and their commit reports {tx.expiry_delay_ms} ms")
        db.delete_many(keys)
