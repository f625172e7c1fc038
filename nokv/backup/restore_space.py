"""Checks that the values which a restore writes fit into the user's quotas and the disks. Replaced and deleted values
free no space meanwhile, because they stay until garbage collection."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import nokv
from nokv.access.rights import KeySet, own_rights
from nokv.backup.blocks import KEY, VALUE, Pair
from nokv.client.key_range import successor
from nokv.proto.access import AccessReply, RoleUsage
from nokv.proto.placement.scheduling import stored_bytes
from nokv.proto.stats import WorkerStats


class NeededSpace:
    """The bytes that a restore adds to one replica of the cluster's data, and to the quota usage of each role of the
    restoring user."""

    def __init__(self, access: AccessReply) -> None:
        self._access: Final = access
        user = access.policy.user(access.user)
        own = () if user is None or own_rights(access).admin else user.roles
        self._roles: Final = [
            (role, KeySet(role.write)) for role in access.policy.roles if role.max_bytes and role.name in own
        ]
        self._role_bytes: Final = Counter[str]()
        self._bytes = 0

    def counting(self, blocks: Iterable[list[Pair]]) -> Iterator[list[Pair]]:
        """Yield blocks, and count their pairs."""
        for block in blocks:
            size_bytes = _stored_bytes_of(block)
            self._bytes += size_bytes
            for role, keys in self._roles:
                if keys.has_range(block[0][0], successor(block[-1][0])):
                    self._role_bytes[role.name] += size_bytes
                else:
                    self._role_bytes[role.name] += _stored_bytes_of([pair for pair in block if keys.has(pair[0])])
            yield block

    def subtract(self, pair: Pair) -> None:
        """Subtract a pair that was counted, but will not be written."""
        size_bytes = stored_bytes(1, len(pair[0]), len(pair[1]))
        self._bytes -= size_bytes
        for role, keys in self._roles:
            if keys.has(pair[0]):
                self._role_bytes[role.name] -= size_bytes

    async def check(self, db: nokv.AsyncClient) -> None:
        """Raise QuotaExceededError if a quota is too small, or UnavailableError if the disks are. The disks are checked
        only if the user has the permission to monitor."""
        for role, _keys in self._roles:
            left = max(0, role.max_bytes - self._access.usage.get(role.name, RoleUsage()).stored_bytes)
            if (needed := self._role_bytes[role.name]) > left:
                raise nokv.QuotaExceededError(
                    f"the restore needs {needed:,} bytes, and the quota of role {role.name} has {left:,} left, so "
                    "nothing was restored: raise the limit, select fewer keys, or restore as an administrator"
                )
        if own_rights(self._access).monitor:
            nodes = (await db.cluster.status()).nodes
            workers = [[one.stats for one in node.status.workers] if node.status else [] for node in nodes]
            check_disks(self._bytes, workers, min(len(route.region.peers) for route in await db.cluster.regions()))


def _stored_bytes_of(pairs: Sequence[Pair]) -> int:
    """The sum of the pairs' estimates. `stored_bytes` of their total would be wrong if only some values are long."""
    lengths = Counter(zip(map(len, map(KEY, pairs)), map(len, map(VALUE, pairs)), strict=True))
    return sum(count * stored_bytes(1, key_bytes, value_bytes) for (key_bytes, value_bytes), count in lengths.items())


def check_disks(needed: int, nodes: Iterable[Sequence[WorkerStats]], replicas: int) -> None:
    """Raises UnavailableError unless the disks have space for the data on a quorum of replicas. A node whose free space
    is unknown is assumed to have enough."""
    quorum = replicas // 2 + 1
    fitting = 0
    for workers in nodes:
        free = [one.free_bytes - one.free_bytes_min for one in workers if one.free_bytes >= 0]
        if all(one.state != "disk_full" for one in workers):
            fitting += min(needed, max(0, min(free, default=needed)) + sum(one.reclaimable_bytes for one in workers))
    if fitting < needed * quorum:
        raise nokv.UnavailableError(
            f"the restore needs {needed:,} bytes for each replica, and the disks have space for {fitting // quorum:,}, "
            "so nothing was restored: add space, or select fewer keys"
        )
