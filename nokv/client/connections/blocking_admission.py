"""The twin of `async_admission`. A thread has one call at a time, so the number of threads limits the transactions."""

import math
from typing import Final

from nokv.client.connections.blocking_net import BlockingNet

CALLS_MAX: Final = math.inf


class BlockingAdmission:
    """Admits every transaction at once."""

    waiting: Final = ()

    def __init__(self, net: BlockingNet) -> None:
        """Nothing is needed."""

    def wait(self, deadline: float) -> None:
        """Never called."""
