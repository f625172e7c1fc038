"""Finds the keys in which the replicas of a region differ, while the region is written.

The raw records of all replicas are read twice. In between, each replica applies all entries that any of them had
applied. A record counts only if it differs in the same way both times, so writes in progress are left out.
"""

import heapq
import time
from collections.abc import Collection, Iterator, Mapping
from hashlib import sha256
from itertools import groupby
from operator import itemgetter
from typing import Final

from nokv.node.admin import Address, AdminClient, AdminError, AdminRequest
from nokv.proto.control import ReplicaHashReply, ReplicaHashRequest
from nokv.proto.errors import EpochNotMatch, ServerIsBusy
from nokv.proto.frame import Kind, encode_body
from nokv.proto.ids import RegionId, Ts
from nokv.storage import keys

POLL_S: Final = 0.05
PAGE_RECORDS: Final = 1024

Copies = tuple[tuple[int, bytes], ...]
"""The stores that have a record, each with the hash of its value."""


class ReplicaDiff:
    """Reads the replicas of one region. All methods raise AdminError."""

    def __init__(
        self, admin: AdminClient, region_id: RegionId, addresses: Mapping[int, Address], timeout_s: float
    ) -> None:
        self._admin: Final = admin
        self._region_id: Final = region_id
        self._addresses: Final = addresses
        self._timeout_s: Final = timeout_s
        self.lagging: Final[list[int]] = []
        """The stores whose replicas have not caught up with the other replicas before the timeout."""

    def differing_keys(self, stopped: Collection[int]) -> dict[bytes, tuple[int, ...]]:
        """Map each differing key to the smallest group of stores that have identical copies of one of the key's
        differing records. Stores that lack the record form no group, so the result can be a majority. Keys with the
        smallest groups come first.

        `stopped` lists the stores whose replicas apply no more entries, so the comparison does not wait for them.
        """
        first = set(self._differing_records())
        if not first:
            return {}
        self._catch_up([store_id for store_id in self._addresses if store_id not in stopped])
        found: dict[bytes, tuple[int, ...]] = {}
        for cursor, copies in sorted(first.intersection(self._differing_records())):
            stored = cursor[1:]
            key = keys.decode_versioned_key(stored)[0] if keys.has_timestamp(stored) else keys.decode_key(stored)
            for _store_id, digest in copies:
                holders = tuple(store_id for store_id, other in copies if other == digest)
                found[key] = min(found.get(key, holders), holders, key=len)
        return dict(sorted(found.items(), key=lambda item: (len(item[1]), item[0])))

    def value(self, store_id: int, key: bytes, ts: Ts, version: int) -> bytes | None:
        """The value that a replica would return for a read at `ts`. `version` is the expected version of the region's
        epoch. If the replica reports another version, the read is repeated with that version."""
        try:
            page = self._page(store_id, ReplicaHashRequest(key, 1, ts, version, with_pairs=True))
        except AdminError as error:
            if not isinstance(error.detail, EpochNotMatch) or not error.detail.regions:
                raise
            version = error.detail.regions[0].epoch.version
            page = self._page(store_id, ReplicaHashRequest(key, 1, ts, version, with_pairs=True))
        return dict(page.pairs).get(key)

    def _differing_records(self) -> Iterator[tuple[bytes, Copies]]:
        merged = heapq.merge(*map(self._records, self._addresses))
        for cursor, records in groupby(merged, key=itemgetter(0)):
            copies = tuple((store_id, digest) for _cursor, store_id, digest in records)
            if len(copies) < len(self._addresses) or len({digest for _store_id, digest in copies}) > 1:
                yield cursor, copies

    def _records(self, store_id: int) -> Iterator[tuple[bytes, int, bytes]]:
        cursor = b""
        while True:
            page = self._page(store_id, ReplicaHashRequest(cursor, PAGE_RECORDS, with_pairs=True))
            if len(page.pairs) != page.records:
                raise AdminError(f"the version of node {store_id} cannot list its records")
            for key, value in page.pairs:
                yield key, store_id, sha256(value).digest()
            cursor = page.cursor
            if not cursor:
                return

    def _catch_up(self, stores: list[int]) -> None:
        goal = max(map(self._applied, stores), default=0)
        deadline = time.monotonic() + self._timeout_s
        for store_id in stores:
            while self._applied(store_id) < goal:
                if time.monotonic() >= deadline:
                    self.lagging.append(store_id)
                    break
                time.sleep(POLL_S)

    def _applied(self, store_id: int) -> int:
        return self._page(store_id, ReplicaHashRequest(limit=1)).applied

    def _page(self, store_id: int, body: ReplicaHashRequest) -> ReplicaHashReply:
        request = AdminRequest(self._addresses[store_id], Kind.REPLICA_HASH, encode_body(body), self._region_id)
        deadline = time.monotonic() + self._timeout_s
        while True:
            try:
                return self._admin.request(request, ReplicaHashReply, timeout_ms=int(self._timeout_s * 1000))
            except AdminError as error:
                if not isinstance(error.detail, ServerIsBusy) or time.monotonic() >= deadline:
                    raise
            time.sleep(POLL_S)
