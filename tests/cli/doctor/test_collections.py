"""The check of Redis collections."""

import pytest

from nokv.cli.doctor.collection_checks import check_collections
from nokv.cli.doctor.finding import Level
from nokv.gateway.data.layout import MARK
from nokv.gateway.types.sorted_sets import rank_index
from nokv.testing import AsyncMemoryClient
from tests.gateway.memory_gateway import MemoryGateway


@pytest.mark.parametrize(
    "lines",
    [
        ["HSET k a 1 b 2"],
        ["SADD k a b"],
        ["RPUSH k a b"],
        ["ZADD k" + "".join(f" {at} m{at}" for at in range(20))],
        ["XADD k 1 f v", "XGROUP CREATE k g 0", "XREADGROUP GROUP g c STREAMS k >"],
    ],
    ids=["hash", "set", "list", "sorted set", "stream"],
)
async def test_the_loss_of_any_element_is_found(lines: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rank_index, "BUCKET_POSITIONS_MAX", 4)
    monkeypatch.setattr(rank_index, "NODE_CHILDREN_MAX", 4)
    gateway = MemoryGateway()
    async with gateway.db as db:
        await gateway(*lines, "HSET other a 1", "SET string 1")
        for key, value in [pair async for pair in db.scan(prefix=b"k", after=b"k" + MARK)]:
            await db.delete(key)
            [finding] = await check_collections(AsyncMemoryClient(gateway.store))
            assert finding.level is Level.FAIL
            assert finding.text == "1 of 2 Redis collections have missing or extra elements: k"
            await db.put(key, value)
        assert [one.level for one in await check_collections(AsyncMemoryClient(gateway.store))] == [Level.OK]
