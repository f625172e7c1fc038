"""Allocates ids of regions, replicas and stores. No id is ever issued twice.

If a peer id were used again, messages for a removed replica could reach its successor. So `next_id` only rises, and an
id whose reply is lost stays unused. `ControlState` makes the allocator durable and replicated.
"""

from typing import Final

from nokv.proto.control import AllocIdsReply
from nokv.proto.errors import InvalidArgument, LimitExceeded

FIRST_ID: Final = 1

IDS_COUNT_MAX: Final = 65_536
"""Maximum number of ids in one allocation. Replicas check this limit when they apply the entry, so it must not differ
between nodes."""

ID_MAX: Final = (1 << 63) - 1
"""Highest id, chosen so that ids fit into signed integers of 64 bits. At a million ids a second they last for 290,000
years."""


class IdAllocator:
    """Allocates ids, beginning with the lowest free one."""

    def __init__(self, next_id: int = FIRST_ID) -> None:
        assert FIRST_ID <= next_id <= ID_MAX
        self.next_id = next_id
        """The lowest id that is free."""

    @staticmethod
    def refusal(count: int) -> InvalidArgument | LimitExceeded | None:
        """The reason for refusing a request for `count` ids, or None if the request is valid. Requests for ids are
        checked before a command is proposed, and when it is applied."""
        if count < 1:
            return InvalidArgument("count", f"{count} is below 1")
        if count > IDS_COUNT_MAX:
            return LimitExceeded("ids_count_max", IDS_COUNT_MAX, count)
        return None

    def take(self, count: int) -> AllocIdsReply:
        """Allocate `count` ids. REQUIRES: `refusal(count)` is None."""
        assert 1 <= count <= IDS_COUNT_MAX
        assert self.next_id + count <= ID_MAX
        first = self.next_id
        self.next_id += count
        return AllocIdsReply(first, count)

    def reserve(self, used_id: int) -> bool:
        """Never allocate `used_id` or a lower id. Returns whether `next_id` has changed."""
        assert used_id < ID_MAX
        if used_id < self.next_id:
            return False
        self.next_id = used_id + 1
        return True
