"""Removes the elements of collections that were deleted or have expired. Commands only write a Sweep for them, so that
their cost does not depend on the size of the collection.

- A Sweep only says where to look, because a restore may have brought the elements back. Each step is a transaction
  that reads the collection and deletes only elements that it does not use.
- A restore writes no element before its metadata, and the fence makes a step fail that has read earlier metadata
  (nokv.backup.restore_order). A command cannot use an element again without writing it, which is a conflict too.
- Each step stores its position in the Sweep. So any gateway finishes the work of one that has crashed.
"""

import asyncio
import logging
from contextlib import suppress
from typing import Final, NoReturn

from msgspec.structs import replace

import nokv
from nokv import AsyncClient, AsyncTxn
from nokv.gateway.data.collection import Collection
from nokv.gateway.data.layout import (
    END,
    GENERATION_BYTES,
    MARK,
    SWEEPS,
    Sweep,
    decode_metadata,
    decode_sweep,
    encode,
    sweeps_at,
)
from nokv.gateway.data.usage import ReadOnlyStore, used_ranges
from nokv.proto.gateway_keys import FENCE
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.region import KEY_BYTES_MAX

log = logging.getLogger("nokv.gateway")

PAUSE_S: Final = 2.0
CONCURRENT_SWEEPS: Final = 16
STEP_KEYS: Final = 512
"""Keys in one commit. Connections wait while the gateway handles them."""
OTHER_KEYS: Final = 5
"""The part of a commit that is left for the fence, the metadata and the Sweep with its value."""
STEP_TIMEOUT_S: Final = 60.0
"""A step may have to pass many deleted elements."""


async def sweep_for_ever(db: AsyncClient) -> NoReturn:
    """Sweep until the task is cancelled."""
    has_failed = False
    while True:
        await asyncio.sleep(PAUSE_S)
        try:
            await sweep(db)
            has_failed = False
        except nokv.NokvError as error:
            if not has_failed:
                log.warning("the elements of deleted collections cannot be removed now: %s", error)
            has_failed = True


async def sweep(db: AsyncClient) -> None:
    """Carry out all sweeps that are due.

    Raises:
        NokvError: the cluster has failed. The remaining sweeps stay due.
    """
    now_ms, start = physical_ms(Ts(await db.now())), SWEEPS
    while due := [pair async for pair in db.scan(start, sweeps_at(now_ms + 1), limit=CONCURRENT_SWEEPS)]:
        by_name: dict[bytes, list[bytes]] = {}  # concurrent sweeps of one name would conflict
        for key, record in due:
            by_name.setdefault(decode_sweep(record).name, []).append(key)
        await asyncio.gather(*(_carry_out(db, keys, now_ms) for keys in by_name.values()))
        start = due[-1].key + b"\0"


async def _carry_out(db: AsyncClient, keys: list[bytes], now_ms: int) -> None:
    limit = max(1, min(STEP_KEYS, db.limits.txn_keys_max, db.limits.txn_bytes_max // KEY_BYTES_MAX) - OTHER_KEYS)
    with suppress(nokv.PermissionDeniedError), nokv.low_priority():  # another gateway serves this prefix
        for key in keys:
            while await db.attempts(timeout=STEP_TIMEOUT_S, isolation="snapshot").run(_step, key, now_ms, limit):
                pass


async def _step(tx: AsyncTxn, key: bytes, now_ms: int, limit: int) -> bool:
    """Delete unused elements among the next `limit`, or postpone the sweep of a collection that lives longer. Returns
    whether another step is needed."""
    if (record := await tx.get(key)) is None:
        return False
    await tx.delete(key)
    planned = decode_sweep(record)
    if len(planned.generation) != GENERATION_BYTES:
        return False  # no gateway has written it, and its range could include any collection
    name, used = planned.name, []
    if (record := await tx.get(name + MARK)) and (metadata := decode_metadata(record)).generation == planned.generation:
        if planned.end != END:
            used = await used_ranges(Collection(ReadOnlyStore(tx), name, metadata))
        elif metadata.has_expired(now_ms):
            await tx.delete(name + MARK)
        else:
            await tx.put(name + MARK, encode(replace(metadata, sweep_ms=metadata.expire_ms)))
            if metadata.expire_ms:
                whole = Sweep(name, planned.generation)
                await tx.put(whole.key(metadata.expire_ms), encode(whole))
            return False
    prefix = name + MARK + planned.generation
    stored = tx.scan(prefix + planned.start, prefix + planned.end, limit=limit + 1, keys_only=True)
    subkeys = [pair.key[len(prefix) :] async for pair in stored]
    used = [(start, end) for start, end in used if start < planned.end and planned.start < end]
    unused = [prefix + one for one in subkeys[:limit] if not any(start <= one < end for start, end in used)]
    await tx.delete_many([name + FENCE, *unused])
    if has_more := len(subkeys) > limit:
        await tx.put(key, encode(replace(planned, start=subkeys[limit])))
    return has_more
