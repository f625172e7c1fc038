"""Single puts and gets with etcd. The client is aetcd; blocking processes use its generated gRPC stubs."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from random import Random
from typing import Final
from urllib.parse import urlsplit

import aetcd
import grpc
from aetcd import rpc

from ops.bench.calls import AsyncCall, Call
from ops.bench.calls.pairs import Pairs
from ops.bench.comparison.cases import Case

FAILURES: Final = (grpc.RpcError, aetcd.ClientError)


@contextmanager
def blocking(url: str, case: Case, random: Random) -> Iterator[Call]:
    """The call of a blocking process."""

    def put() -> bool:
        stub.Put(rpc.PutRequest(key=pairs.any_key(), value=pairs.value))
        return True

    def get() -> bool:
        found = stub.Range(rpc.RangeRequest(key=pairs.any_key())).kvs
        return pairs.is_value(found[0].value if found else None)

    pairs = Pairs(case.layout, random)
    with grpc.insecure_channel(urlsplit(url).netloc) as channel:
        stub = rpc.KVStub(channel)
        yield put if case.workload == "put" else get


@asynccontextmanager
async def tasks(url: str, case: Case, random: Random, count: int) -> AsyncIterator[list[AsyncCall]]:
    """The calls of tasks that share one client."""

    async def put() -> bool:
        await db.put(pairs.any_key(), pairs.value)
        return True

    async def get() -> bool:
        found = await db.get(pairs.any_key())
        return pairs.is_value(None if found is None else found.value)

    pairs, address = Pairs(case.layout, random), urlsplit(url)
    async with aetcd.Client(address.hostname, address.port) as db:
        yield [put if case.workload == "put" else get] * count
