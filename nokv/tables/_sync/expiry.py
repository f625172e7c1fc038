# Generated from _async/expiry.py by `python ops/unasync.py`. Do not edit.
# fmt: off
# ruff: noqa
"""Reads and keeps the expiry of a record, also of a record that the transaction itself has written."""

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from nokv.client._sync.space_calls import Readable
from nokv.client._sync.transactions.txn import Txn
from nokv.client.lookup import Found
from nokv.client.routing.key_range import successor


class Expiry(NamedTuple):
    """When a record expires: `ttl` seconds after the commit, at the time `at_ms`, or never."""

    ttl: float | None = None
    at_ms: int = 0


NEVER: Final = Expiry()

_WRITTEN: Final[WeakKeyDictionary[Readable, dict[bytes, Expiry]]] = WeakKeyDictionary()
"""The expiring records that each transaction has written, because its scans return its own writes without expiry."""


def expiry_of(view: Readable, key: bytes) -> Expiry | None:
    """The expiry of the record with this stored key. None: there is no record."""
    for pair in view.scan(key, successor(key), limit=1, keys_only=True):
        return Expiry(at_ms=pair.expire_ms) if pair.expire_ms else _WRITTEN.get(view, {}).get(key, NEVER)
    return None


def expiry_in(tx: Txn, found: Found, key: bytes) -> Expiry | None:
    """As `expiry_of`, for a record that the transaction has found."""
    if key not in found.expiries:
        return _WRITTEN.get(tx, {}).get(key, NEVER)
    at_ms = found.expiries[key]
    return expiry_of(tx, key) if at_ms is None else Expiry(at_ms=at_ms)


def write_with(
    tx: Txn, writes: Mapping[bytes, bytes | None], records: Collection[bytes], expiry: Expiry
) -> None:
    """Write all keys or none, with one expiry. `records`: the keys among them that are records."""
    tx.write_many(writes, ttl=expiry.ttl)
    if expiry.at_ms:
        for key, value in writes.items():
            if value is not None:
                tx.put_until(key, value, expiry.at_ms)
    if expiry != NEVER or tx in _WRITTEN:
        _WRITTEN.setdefault(tx, {}).update(dict.fromkeys(records, expiry))
