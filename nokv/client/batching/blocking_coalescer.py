"""The twin of `async_coalescer` for threads. It does not batch: each call is sent separately.

With a shared request, the sending thread would have to wake the other threads, which costs more than a request.
"""

from collections.abc import Callable, Mapping
from typing import Final

from nokv.client.calls.call_context import CallContext
from nokv.client.connections.blocking_net import BlockingNet
from nokv.client.routing.region_cache import RegionCache
from nokv.client.routing.retry import OnRefusal

type SendBatch[T, R] = Callable[[CallContext, Callable[[], tuple[T, ...]], OnRefusal], Mapping[bytes, R]]
type SendOne[T, R] = Callable[[CallContext, T], R]


class BlockingCoalescer[T, R]:
    """Has the interface of `AsyncCoalescer`."""

    batches: Final = False

    def __init__(
        self,
        net: BlockingNet,
        cache: RegionCache,
        send_batch: SendBatch[T, R],
        send_one: SendOne[T, R],
        *,
        writes: bool,
    ) -> None:
        self._send_one = send_one

    def submit(self, ctx: CallContext, key: bytes, item: T, weight: float = 0.0) -> R:
        """Send the call as a separate request."""
        return self._send_one(ctx, item)
