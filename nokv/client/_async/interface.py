"""What tables, recipes and the gateway need from the inner parts of a client. `nokv.client` describes the whole
interface. These are functions instead of methods, so that they do not become a part of the public classes."""

from collections.abc import Awaitable, Callable, Iterable

from nokv.client._async.client import AsyncClient
from nokv.client._async.scan import COUNT_PAGE, count_pairs, take_fetched
from nokv.client._async.transactions.reservations import TICK_S
from nokv.client._async.transactions.txn import AsyncTxn
from nokv.client.background.async_lanes import AsyncLanes
from nokv.client.calls.call_context import CLOCK_S
from nokv.client.calls.contention import tenant
from nokv.client.connections.async_net import across_loops, current_owner, let_others_run
from nokv.client.deadline import block_deadline
from nokv.client.key_range import KeyRange
from nokv.client.limits import Limits
from nokv.client.watching.delivery import Decode
from nokv.proto.ids import Ts

__all__ = [
    "CLOCK_S",
    "COUNT_PAGE",
    "TICK_S",
    "AsyncLanes",
    "Decode",
    "across_loops",
    "count_pairs",
    "known_limits",
    "lanes_of",
    "let_others_run",
    "may_have_changed",
    "may_use_lanes",
    "parts_of",
    "refuse_in_transaction",
    "run_shared",
    "take_fetched",
    "tenant",
]


async def run_shared(db: AsyncClient, name: str, work: Callable[[], Awaitable[None]], timeout_s: float) -> None:
    """Run `work`. If the client already runs work with this name, wait for that work instead, at most `timeout_s`.

    Raises:
        NokvError: the error of `work`.
    """

    async def run(_due: float) -> None:
        await work()

    await db._net.run_shared(name, run, due=min(db._net.now() + timeout_s, block_deadline()))


async def known_limits(db: AsyncClient) -> Limits:
    """The limits of the cluster. Only a client that has never connected sends a request. Raises as `connect`."""
    if not db._session.knows_limits:
        await db.connect()
    return db.limits


async def parts_of(db: AsyncClient, keys: KeyRange, timeout_s: float) -> list[KeyRange]:
    """Divide a range at the boundaries of its regions, as far as the client knows them.

    Raises:
        NokvError: no node has named the regions within `timeout_s`.
    """
    sender = db._reads.sender
    return await sender.parts_of(sender.context("regions", min(timeout_s, block_deadline() - db._net.check())), keys)


async def may_have_changed(tx: AsyncTxn, keys: Iterable[bytes], since: Ts) -> bool:
    """`Reads.may_have_changed`, up to the snapshot of a transaction."""
    with tx._view.begin_call("get_many") as ctx:
        return await tx._parts.reads.may_have_changed(ctx, keys, since, Ts(tx.start_ts))


def refuse_in_transaction(db: AsyncClient, kind: str) -> None:
    """Raise UsageError if the caller is inside the block of a transaction of `db`. See open_blocks.py."""
    db.open_blocks.refuse_write(current_owner(), kind)


def lanes_of(db: AsyncClient, count: int) -> AsyncLanes:
    """Up to `count` tasks or threads for the work of one call."""
    return AsyncLanes(db._net, count)


def may_use_lanes(db: AsyncClient) -> bool:
    """Whether a call may use lanes although the program has not asked for them.

    Hooks must run in the thread or task of the call. Under a rate limit, lanes would only delay the role's other calls.
    """
    return not (db._hooks or db._reads.sender.was_throttled)
