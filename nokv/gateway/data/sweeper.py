"""Removes the elements of collections that were deleted or have expired. Commands only write a Sweep for them, so that
their cost does not depend on the size of the collection.

A Sweep is deleted last, and each step can be repeated. So any gateway finishes the work of one that has crashed.
"""

import asyncio
import logging
from contextlib import suppress
from typing import Final, NoReturn

from msgspec.structs import replace

import nokv
from nokv import AsyncClient, AsyncTxn
from nokv.gateway.data.layout import (
    GENERATION_BYTES,
    MARK,
    SWEEPS,
    Sweep,
    decode_metadata,
    decode_sweep,
    encode,
    sweeps_at,
)
from nokv.proto.ids import Ts, physical_ms

log = logging.getLogger("nokv.gateway")

PAUSE_S: Final = 2.0
CONCURRENT_SWEEPS: Final = 16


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
        await asyncio.gather(*(_carry_out(db, key, decode_sweep(record), now_ms) for key, record in due))
        start = due[-1].key + b"\0"


async def _carry_out(db: AsyncClient, key: bytes, planned: Sweep, now_ms: int) -> None:
    with suppress(nokv.PermissionDeniedError), nokv.low_priority():  # another gateway serves this prefix
        if len(planned.generation) != GENERATION_BYTES:
            await db.delete(key)  # no gateway has written it, and its range could include any collection
            return
        is_whole = planned == Sweep(planned.name, planned.generation)
        if not is_whole or await db.run(_end_generation, key, planned, now_ms):
            prefix = planned.name + MARK + planned.generation
            await db.delete_range(prefix + planned.start, prefix + planned.end)
            await db.delete(key)


async def _end_generation(tx: AsyncTxn, key: bytes, planned: Sweep, now_ms: int) -> bool:
    """Delete an expired collection, or postpone the sweep of one that lives longer. Returns whether it has ended."""
    record = await tx.get(planned.name + MARK)
    metadata = None if record is None else decode_metadata(record)
    if metadata is None or metadata.generation != planned.generation:
        return True
    if metadata.has_expired(now_ms):
        await tx.delete(planned.name + MARK)
        return True
    await tx.delete(key)
    await tx.put(planned.name + MARK, encode(replace(metadata, sweep_ms=metadata.expire_ms)))
    if metadata.expire_ms:
        await tx.put(planned.key(metadata.expire_ms), encode(planned))
    return False
