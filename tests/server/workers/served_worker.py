"""Connects real clients to one real worker, in the virtual time of an event loop. Unlike the store in memory, the
worker has a range index, records recent changes, and lets requests wait."""

import asyncio
from random import Random

import msgspec

from nokv import AsyncClient
from nokv.client.connections.connection import Endpoint, Listener
from nokv.client.expiry_clock import ExpiryClock
from nokv.proto.control import TsoReply, TsoRequest
from nokv.proto.frame import Frame, Kind, encode, encode_body, split
from nokv.proto.ids import TS_STEP, ts_of
from nokv.storage.memory_engine import MemoryEngine
from nokv.testing import MemoryStore
from nokv.testing.memory.clients import URL
from tests.server.workers.cluster import WALL_MS, Cluster


class _Client(AsyncClient):
    def expiry_clock(self) -> ExpiryClock:
        return ExpiryClock(asyncio.get_running_loop().time, jump_s=3.0)


class ServedWorker:
    """Makes a pass in each millisecond of the running loop. A store in memory plays the control plane."""

    def __init__(self, engine: MemoryEngine, *splits: bytes) -> None:
        self._loop = asyncio.get_running_loop()
        self._control = MemoryStore(splits=splits)
        self._cluster = Cluster(*self._control.regions, stores=1, new_engine=lambda: engine)
        self._cluster.run(300)
        self._connections: dict[bytes, _Connection] = {}
        self._run_pass()

    def client(self, seed: int) -> AsyncClient:
        """A new client."""
        return _Client(URL, dial=self._dial, random=Random(seed))

    def receive(self, address: bytes, frame: Frame) -> None:
        """Route a frame of a client."""
        if Kind(frame.kind).name.startswith("KV_"):
            (store,) = self._cluster.stores.values()
            store.inbox.append((address, frame.whole))
        else:
            self._loop.call_later(0.001, self._connections[address].deliver, self._control_reply(frame))

    def _control_reply(self, frame: Frame) -> bytes:
        if frame.kind != Kind.TSO:
            return self._control.receive(frame.whole)
        count = msgspec.msgpack.decode(frame.body, type=TsoRequest).count
        reply = TsoReply(self._cluster.timestamp(), count, TS_STEP, ts_of(WALL_MS))
        return encode(Kind.OK, frame.request_id, frame.region_id, encode_body(reply))

    def _dial(self, _endpoint: Endpoint, listener: Listener) -> _Connection:
        address = b"C%d" % len(self._connections)
        self._connections[address] = _Connection(self, address, listener)
        return self._connections[address]

    def _run_pass(self) -> None:
        self._cluster.run(1)
        for (address, _request_id), answers in self._cluster.answers.items():
            for answer in answers:
                self._connections[address].deliver(answer.frame.whole)
        self._cluster.answers.clear()
        self._loop.call_later(0.001, self._run_pass)


class _Connection:
    def __init__(self, worker: ServedWorker, address: bytes, listener: Listener) -> None:
        self._worker = worker
        self._address = address
        self._listener = listener
        self._is_open = True

    def send(self, message: bytes) -> bool:
        for frame in split(message):
            self._worker.receive(self._address, frame)
        return True

    def deliver(self, message: bytes) -> None:
        if self._is_open:
            self._listener.received(message)

    def close(self) -> None:
        self._is_open = False
