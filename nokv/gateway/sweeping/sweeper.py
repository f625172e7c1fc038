"""Removes the elements of collections that were deleted or have expired. Commands only write a Sweep for them, so that
their cost does not depend on the size of the collection.

- A Sweep only says where to look, because a restore may have brought the elements back. Each step is a transaction
  that reads the collection and deletes only elements that the collection does not use.
- A restore writes the metadata of a collection before its elements. The restore and each step also write the
  collection's *fence* key, so a step that has read older metadata fails with a conflict (nokv.backup.restore_order). A
  command cannot use an element again without writing it, and that write conflicts with the step's deletion too.
- Each step stores its position in the Sweep. So any gateway finishes the work of a gateway that has crashed.
"""

import asyncio
import logging
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn

from msgspec.structs import replace

import nokv
from nokv import AsyncClient, AsyncTxn
from nokv.events import serving
from nokv.events.writer import log_event
from nokv.gateway.data.chunks import with_chunks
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
from nokv.gateway.sweeping.usage import ReadOnlyStore, has_placeholder, used_ranges
from nokv.proto.gateway_keys import FENCE
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.region import KEY_BYTES_MAX

log = logging.getLogger("nokv.gateway")

PAUSE_S: Final = 2.0
STEP_KEYS: Final = 1024
"""Maximum number of keys in one commit. It is limited because connections wait while the gateway handles them."""
SWEEP_KEYS_MIN: Final = 16
OTHER_KEYS: Final = 5
"""Each sweep in a shared commit gets at least SWEEP_KEYS_MIN keys.

OTHER_KEYS of them are reserved for the fence, the metadata and the Sweep record.
"""
STEP_TIMEOUT_S: Final = 60.0
"""The timeout of one step. It is long, because the step's scan may have to skip many deleted elements."""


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
                log_event(log, serving.GATEWAY_SWEEP_FAILED, cause=error)
            has_failed = True


async def sweep(db: AsyncClient) -> None:
    """Carry out all sweeps that are due.

    Raises:
        NokvError: the cluster has failed. The remaining sweeps stay due.
    """
    now_ms = physical_ms(Ts(await db.now()))
    start = SWEEPS
    step_keys = min(STEP_KEYS, db.limits.txn_keys_max, db.limits.txn_bytes_max // KEY_BYTES_MAX)
    count = max(1, step_keys // SWEEP_KEYS_MIN)
    end = sweeps_at(now_ms + 1)
    with nokv.low_priority():
        while due := [pair.key async for pair in db.scan(start, end, limit=count, keys_only=True)]:
            await _carry_out(db, due, now_ms, step_keys)
            start = due[-1] + b"\0"


async def _carry_out(db: AsyncClient, keys: list[bytes], now_ms: int, step_keys: int) -> None:
    """Carry out the sweeps whose records have these keys.

    The sweeps share the transaction of their first step. If they need more steps or the step is refused, they continue
    in smaller groups.
    """
    step = partial(_step, db=db, keys=keys, now_ms=now_ms, limit=max(1, step_keys // len(keys) - OTHER_KEYS))
    attempts = partial(db.attempts, timeout=STEP_TIMEOUT_S, isolation="snapshot", lazy=True)
    if len(keys) == 1:
        # Leave a sweep outside this gateway's permissions to a gateway that may write its keys.
        with suppress(nokv.PermissionDeniedError):
            while await attempts().run(step):
                pass
        return
    count = max(1, len(keys) // 4)
    with suppress(nokv.NokvError):
        keys = await attempts(max_attempts=1).run(step)
    for at in range(0, len(keys), count):
        await _carry_out(db, keys[at : at + count], now_ms, step_keys)


async def _step(tx: AsyncTxn, db: AsyncClient, keys: list[bytes], now_ms: int, limit: int) -> list[bytes]:
    """Delete the unused elements among the next `limit` of each sweep. Returns the sweeps that need another step."""
    sweeps = {key: decode_sweep(record) for key, record in (await tx.get_many(keys)).items()}
    # Read all metadata in one round trip. The transaction caches the values for `_spared`.
    await tx.get_many(planned.name + MARK for planned in sweeps.values())
    await tx.write_many(dict.fromkeys(sweeps))
    spared = {key: used for key, planned in sweeps.items() if (used := await _spared(tx, planned, now_ms)) is not None}
    changes: dict[bytes, bytes | None] = {}

    async def find_unused(key: bytes) -> None:
        planned = sweeps[key]
        prefix = planned.name + MARK + planned.generation
        stored = snapshot.scan(prefix + planned.start, prefix + planned.end, limit=limit + 1, keys_only=True)
        subkeys = [pair.key[len(prefix) :] async for pair in stored]
        unused = [prefix + one for one in subkeys[:limit] if not any(start <= one < end for start, end in spared[key])]
        changes.update(dict.fromkeys([planned.name + FENCE, *unused]))
        if len(subkeys) > limit:
            changes[key] = encode(replace(planned, start=subkeys[limit]))

    snapshot = db.snapshot(at=tx.start_ts)  # scan through a snapshot, because a transaction allows no concurrent reads
    await asyncio.gather(*map(find_unused, spared))
    await tx.write_many(changes)
    return [key for key in spared if key in changes]


async def _spared(tx: AsyncTxn, planned: Sweep, now_ms: int) -> list[tuple[bytes, bytes]] | None:
    """The ranges that a sweep must not delete.

    Returns None if the sweep is invalid, or postponed because its collection lives on.
    """
    if len(planned.generation) != GENERATION_BYTES:
        return None  # no gateway has written this Sweep, and its range could include any collection
    name = planned.name
    record = await tx.get(planned.name + MARK)
    if not record or (metadata := decode_metadata(record)).generation != planned.generation:
        return []
    if planned.end != END:
        used = with_chunks(await used_ranges(Collection(ReadOnlyStore(tx), name, metadata)))
        return [(start, end) for start, end in used if start < planned.end and planned.start < end]
    if metadata.has_expired(now_ms):
        await tx.delete(name + MARK)
        if await has_placeholder(tx, metadata.name(name), metadata):
            await tx.delete(metadata.name(name))
        return []
    await tx.put(name + MARK, replace(metadata, sweep_ms=metadata.expire_ms).record(), ttl=None)
    if metadata.expire_ms:
        whole = Sweep(name, planned.generation)
        await tx.put(whole.key(metadata.expire_ms), encode(whole), ttl=None)
    return None
