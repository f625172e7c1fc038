"""A slow network on this machine: relays that can delay what passes between nodes, and between programs and nodes.

Each node of a relayed cluster advertises the addresses of its relays, so all connections pass through one. Relays
listen on loopback, need no privileges, and run on a thread of the test's process.

- Data keep their order. Without a delay, a relay costs about 0.1 ms for each message.
- A delay applies to everything that is sent while it is set.
- A *late* chunk breaks the connection for its sender, and is still forwarded afterwards, as by a proxy.
"""

import asyncio
import threading
from collections.abc import Callable, Collection, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

CHUNK_BYTES: Final = 64 << 10
CHUNKS_MAX: Final = 1024
"""Chunks that a relay buffers for one connection. Further data waits in the sender, as on a real connection."""
CLOSE_POLL_S: Final = 0.01
LINGER_S: Final = 1.0
"""How long the receiver of a late chunk keeps its connection, so that it has the time to read the chunk."""
EVERYBODY: Final = frozenset({-1})


class _LateChunkError(Exception):
    """Ends both directions of a connection. `sink` gets the chunk after `seconds`."""

    def __init__(self, sink: asyncio.StreamWriter, data: bytes, seconds: float) -> None:
        self.sink: Final = sink
        self.data: Final = data
        self.seconds: Final = seconds


class SlowNetwork:
    """The relays of a cluster."""

    def __init__(self, node_of: Callable[[int, int], int]) -> None:
        """Start the thread. `node_of(source_port, target_port)` must return the node that has opened that connection,
        or 0 if no node has opened it."""
        self._node_of = node_of
        self._delay_s = 0.0
        self._slow: Collection[int] = ()
        self.lateness: Callable[[int, bytes], float | None] = lambda _connection, _data: None
        """Gets the number of a connection and each of its chunks. Returns by how many seconds the chunk is late."""

        self._servers: list[asyncio.Server] = []
        self._connections: set[asyncio.Task[None]] = set()
        self._finder = ThreadPoolExecutor(1, "slow-network")
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="slow-network", daemon=True)
        self._thread.start()

    def relay(self, port: int, node: int, target_port: int, *, for_nodes: bool) -> None:
        """Forward the connections that arrive at `port` to `target_port` of `node`. Set `for_nodes` if these
        connections come from other nodes, not from client programs.

        Raises:
            OSError: the port is in use.
        """

        async def listen() -> None:
            async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                task = asyncio.current_task()
                assert task is not None
                self._connections.add(task)
                task.add_done_callback(self._connections.discard)
                await self._serve(reader, writer, node, target_port, for_nodes)

            self._servers.append(await asyncio.start_server(accept, "127.0.0.1", port, limit=CHUNK_BYTES))

        self._run(listen())

    def set_delay(self, seconds: float, nodes: Collection[int] = EVERYBODY) -> None:
        """Delay what these nodes send and receive, each way. This replaces the previous delay."""
        self._delay_s = seconds
        self._slow = nodes

    def delay_s(self, ends: Collection[int]) -> float:
        """The delay now of a connection with these nodes at its ends."""
        is_slow = self._slow is EVERYBODY or any(node in self._slow for node in ends)
        return self._delay_s if is_slow else 0.0

    def close(self) -> None:
        """Close all connections and end the thread."""
        if self._thread.is_alive():
            self._run(self._close())
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._finder.shutdown(cancel_futures=True)
            self._loop.close()

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(work, self._loop).result()

    async def _close(self) -> None:
        # A connection that is being accepted has a task, but is among `_connections` only a few iterations of the event
        # loop later. So keep cancelling until no other task is left.
        while others := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in self._connections:
                task.cancel()
            await asyncio.wait(others, timeout=CLOSE_POLL_S)
        for server in self._servers:
            server.close()

    # ---- a connection -----------------------------------------------------------------------------------------------

    async def _serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, node: int, target_port: int, for_nodes: bool
    ) -> None:
        opened = [writer]
        ends = {node}
        try:
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", target_port, limit=CHUNK_BYTES)
            opened.append(far_writer)
            async with asyncio.TaskGroup() as group:
                if for_nodes:
                    group.create_task(self._find_source(writer, ends))
                for source, sink in ((reader, far_writer), (far_reader, writer)):
                    under_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(CHUNKS_MAX)
                    group.create_task(self._receive(source, under_way, ends))
                    group.create_task(self._send(sink, under_way, id(writer)))
        except* _LateChunkError as errors:
            late = errors.exceptions[0]
            assert isinstance(late, _LateChunkError)
            await self._send_late(late, opened)
        except* OSError:
            pass  # one side has closed the connection, or the node does not run
        finally:
            for one in opened:
                one.transport.abort()

    async def _send_late(self, late: _LateChunkError, opened: list[asyncio.StreamWriter]) -> None:
        for one in opened:
            if one is not late.sink:
                one.transport.abort()
        await asyncio.sleep(late.seconds)
        late.sink.write(late.data)
        await asyncio.sleep(LINGER_S)

    async def _find_source(self, writer: asyncio.StreamWriter, ends: set[int]) -> None:
        """Add the node that has opened a connection. The lookup is slow on a busy machine, so data passes meanwhile."""
        ports = writer.get_extra_info("peername")[1], writer.get_extra_info("sockname")[1]
        ends.add(await self._loop.run_in_executor(self._finder, self._node_of, *ports))

    async def _receive(
        self, source: asyncio.StreamReader, under_way: asyncio.Queue[tuple[float, bytes]], ends: set[int]
    ) -> None:
        data = b"first"
        while data:
            data = await source.read(CHUNK_BYTES)
            await under_way.put((self._loop.time() + self.delay_s(ends), data))

    async def _send(
        self, sink: asyncio.StreamWriter, under_way: asyncio.Queue[tuple[float, bytes]], connection: int
    ) -> None:
        while True:
            due_s, data = await under_way.get()
            if due_s > self._loop.time():
                await asyncio.sleep(due_s - self._loop.time())
            if not data:
                sink.write_eof()
                return
            if (seconds := self.lateness(connection, data)) is not None:
                raise _LateChunkError(sink, data, seconds)
            sink.write(data)
            await sink.drain()
