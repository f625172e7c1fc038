"""Runs serializable transactions whose read is certainly outdated when they commit. A wrong commit after an expiry, or
a wrong BoundsError, causes no dependency cycle. So these operations record how they end, for a separate checker.

The module also adds padding to transactions: extra reads that exceed the limits of what a commit can refresh (check
again for changes) in one log entry.

The padding keys have the prefix `near`, which each workload chooses inside one of its regions. So a padded transaction
can stay within one region. It then tries to commit in one log entry, where these limits apply.
"""

import asyncio
from functools import partial
from typing import Final, get_args

from msgspec.structs import replace

import nokv
from nokv.proto.ids import Ts, physical_ms
from nokv.proto.kv import REFRESH_VISITED_MAX, SPANS_MAX
from nokv.testing.checkers.operations import OutdatedRead, ReadCall
from nokv.testing.workloads.naming import key_of
from nokv.testing.workloads.site import Actor, Declined, Site, until_done

OUTDATING: Final = 0.06
"""Share of the operations that have an outdated read."""
WITH_DELETED_KEYS: Final = 0.3
"""Probability that a test run begins by deleting so many keys that a one-phase commit cannot check their range for
changes."""
PADDING: Final = 0.01
"""Probability that a transaction of the workload gets padding: more reads than a one-phase commit can check for
changes."""
PADDING_IF_OUTDATED: Final = 0.1
TTL_S: Final = 0.08
"""Lifetime of the value that expires: several round trips of a slow cluster."""
POLLS_MAX: Final = 20
"""How often a transaction asks whether its value has expired. The oracle's clock may be slow."""


async def prepare_padding(site: Site, near: bytes) -> None:
    """In some runs, leave so many deleted keys that a region refuses to check their range for changes in a one-phase
    commit."""
    if site.random.random() < WITH_DELETED_KEYS:
        keys = [near + b"deleted/%d" % at for at in range(REFRESH_VISITED_MAX + 1)]
        await until_done(site, partial(site.db.delete_many, keys))


async def pad_perhaps(site: Site, tx: nokv.AsyncTxn, near: bytes, probability: float = PADDING) -> None:
    """Sometimes read the deleted keys, or more absent keys than one request can name. No client changes any of these
    keys."""
    dice = site.random.random()
    if dice < probability:
        await tx.get_many(near + b"absent/%d" % at for at in range(SPANS_MAX + 1))
    elif dice < 4 * probability:
        await anext(tx.scan(prefix=near + b"deleted/"), None)


async def outdate(site: Site, actor: Actor, near: bytes) -> None:
    """Run a transaction with an outdated read on new keys, in one region or in two."""
    random = site.random
    number = actor.new_value()
    read_key = near + b"read/%d" % number
    counter = near + b"counter/%d" % number if random.random() < 0.7 else key_of(f"counter{number}")
    planned = OutdatedRead(random.choice(get_args(ReadCall)), expires=random.random() < 0.5)
    await actor.perform(planned, partial(_run, site, near, read_key, counter))


async def _run(site: Site, near: bytes, read_key: bytes, counter: bytes, planned: OutdatedRead) -> OutdatedRead:
    """Run the transaction and record how it ends. `read_key` and `counter` have equal values in every snapshot, so the
    bounds of the addition can fail only because the read is outdated."""
    db = site.db
    random = site.random
    await db.put_many({read_key: b"1", counter: b"1"}, ttl=TTL_S if planned.expires else None)
    if planned.expires:
        await _approach_expiry(db, read_key)
    try:
        async with db.begin() as tx:
            if not await _read(tx, planned.call, read_key):
                raise Declined("the value has expired already")
            await pad_perhaps(site, tx, near, PADDING_IF_OUTDATED)
            if planned.expires:
                await _await_expiry(db, tx, read_key)
            else:
                await db.put_many({read_key: b"2", counter: b"2"})
            # Wait here for any lock on the counter. If the commit had to wait for the lock instead, it would take a new
            # timestamp afterwards. That would hide a bug that makes the first commit timestamp too old.
            await tx.get(counter, isolation="snapshot")
            if random.random() < 0.3:
                await tx.put(read_key, b"1", ttl=None)
            await (tx.add(counter, 0, min=1, max=1) if random.random() < 0.5 else tx.put(counter + b"/copy", b"1"))
    except nokv.ConflictError, nokv.LockedError:
        return replace(planned, end="conflict")
    except nokv.BoundsError:
        return replace(planned, end="BoundsError")
    return replace(planned, end="commit")


async def _read(tx: nokv.AsyncTxn, call: ReadCall, key: bytes) -> bool:
    """Whether the key has a value."""
    if call == "get_many":
        return key in await tx.get_many([key])
    return await (tx.get(key) if call == "get" else anext(tx.scan(key, key + b"\0"), None)) is not None


async def _approach_expiry(db: nokv.AsyncClient, key: bytes) -> None:
    """Wait until just before the expiry. This keeps the transaction short. A long transaction would take a new commit
    timestamp in any case, which would hide a commit timestamp that is too old."""
    now = asyncio.get_running_loop().time
    asked_s = now()
    left_s = await db.ttl(key) or 0.0
    await asyncio.sleep(left_s - 2 * (now() - asked_s) - 0.002)


async def _await_expiry(db: nokv.AsyncClient, tx: nokv.AsyncTxn, key: bytes) -> None:
    """Wait until the oracle has passed the expiry.

    The time comes from the `start_ts` of empty transactions. A later read or `now` would raise the commit timestamp of
    `tx`, and so hide a commit timestamp that is too old.
    """
    pair = await anext(tx.scan(key, key + b"\0", isolation="snapshot"))
    for _ in range(POLLS_MAX):
        async with db.begin(isolation="snapshot") as clock:
            left_ms = pair.expire_ms - physical_ms(Ts(clock.start_ts))
        if left_ms <= 0:
            return
        await asyncio.sleep(min(TTL_S, left_ms / 1000))
    raise Declined("the value does not expire")
