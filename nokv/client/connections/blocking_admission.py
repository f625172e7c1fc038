"""The twin of `async_admission`. A thread has one call at a time, so the number of threads limits the calls."""

from nokv.client.call_context import Admission
from nokv.client.config import ClientConfig
from nokv.client.connections.blocking_net import BlockingNet


def admission_of(net: BlockingNet, config: ClientConfig) -> Admission | None:
    """A blocking client has no queue."""
    return None
