"""Publish/subscribe over all gateways. A message is a record that its transaction writes, and each gateway with
subscribers has one watch of all these records:

    MESSAGES gateway number    [channel, message] in MessagePack; `gateway` is random, and `number` counts up

- A watch returns each commit once and in order, whatever happens to nodes. `number` orders the messages of one commit.
- The watch begins before the first subscription is confirmed. Further subscriptions need no request.
- No message is skipped silently: if the watch cannot continue, the subscribers are disconnected.
- The permission to read a channel is checked for each message.
"""

import asyncio
import logging
import os
import re
from collections.abc import Callable, Container
from contextlib import suppress
from contextvars import Context
from itertools import count, groupby
from time import monotonic
from typing import Final, NamedTuple

import msgspec

import nokv
from nokv.events import serving
from nokv.events.writer import log_event
from nokv.gateway.arguments import CommandError
from nokv.gateway.data.keyspace import Keyspace
from nokv.gateway.data.layout import encode
from nokv.gateway.fairness.share import Share
from nokv.gateway.fairness.turns import TimeSlice
from nokv.gateway.notes import NOTE_BYTES_MAX, Notes
from nokv.gateway.patterns import pattern_of
from nokv.gateway.resp import Push
from nokv.gateway.security.login import Login
from nokv.gateway.waiting.changes import LINGER_S
from nokv.proto.gateway_keys import MESSAGES

log = logging.getLogger("nokv.gateway")

MESSAGE_TTL_S: Final = 5.0
"""The TTL of a stored message, which only serves to free its space.

A watch that is behind also returns records that have expired, so the TTL loses no message.
"""
CONTINUED: Final = b"\xc1"
"""The first byte of each further record of a message that needs several records.

The key of such a record ends with its offset in the message. No MessagePack value begins with this byte.
"""
CHANNEL_BYTES_MAX: Final = 4096
"""Maximum length of a channel or a pattern, which bounds the time of a match."""
SUBSCRIPTION_BYTES: Final = 512
PATTERN_FACTOR: Final = 16
"""A subscription takes about SUBSCRIPTION_BYTES of memory.

A compiled pattern takes about PATTERN_FACTOR more bytes for each byte of its text.
"""
RIGHTS_PAUSE_S: Final = 0.1
"""While the gateway's permissions are outdated, `deliver` holds messages back, and retries at this interval."""
SUBJECT: Final = b"subscriptions"
COUNTS_PAUSE_S: Final = 0.5
"""The shortest time between two writes of the note with the subscriber counts, and between two reads of these notes for
PUBLISH.

A limit is needed, because Celery subscribes and publishes for each task.
"""
BYTES_PER_S: Final = 256 << 10
"""Limits the traffic for large notes. The pause between writes or reads grows by one second per this many bytes."""
RENEWAL_S: Final = 3.0
COUNTS_TTL_S: Final = 10.0
"""The TTL of the note with the subscriber counts. After a gateway has crashed, other gateways count its subscribers
until the note expires."""

_decode: Final = msgspec.msgpack.Decoder(tuple[bytes, bytes]).decode


class Topic(NamedTuple):
    """A channel or a pattern."""

    name: bytes
    is_pattern: bool

    @property
    def size_bytes(self) -> int:
        """The approximate memory for a subscription."""
        return SUBSCRIPTION_BYTES + len(self.name) * (PATTERN_FACTOR if self.is_pattern else 1)


class Counts(NamedTuple):
    """The subscribers of a gateway.

    The subscribers of a pattern are listed by user, because the user's permissions decide which channels the pattern
    matches.
    """

    channels: dict[bytes, int]
    patterns: dict[bytes, list[str]]


class Outlet(NamedTuple):
    """The ways to reach a client without a request."""

    push: Callable[[Push], object]
    disconnect: Callable[[], object]


NO_OUTLET: Final = Outlet(lambda _message: None, lambda: None)


class Subscriber:
    """The subscriptions of one connection."""

    __slots__ = ("expected_ts", "login", "outlet", "share", "size_bytes", "topics")

    def __init__(self, login: Login, share: Share, outlet: Outlet) -> None:
        self.login: Final = login
        self.share: Final = share
        self.outlet: Final = outlet
        self.topics: Final[dict[Topic, int]] = {}
        """Each topic, and the timestamp above which its messages are delivered."""
        self.size_bytes = 0
        self.expected_ts = 0
        """The commit timestamp of the last message that this gateway has published for this subscriber.

        `Channels.catch_up` waits until the messages up to this timestamp are delivered.
        """


class Channels:
    """The subscriptions of one gateway."""

    def __init__(self, db: nokv.AsyncClient) -> None:
        self.db: Final = db
        self._prefix: Final = MESSAGES + os.urandom(12)
        self._numbers: Final = count()
        self.subscribers: Final[dict[Topic, set[Subscriber]]] = {}
        self._patterns: Final[dict[Topic, re.Pattern[bytes]]] = {}
        self._notes: Final = Notes(db)
        self._changed = asyncio.Event()
        self._reading = asyncio.Lock()
        self._others = list[Counts]()
        self._read_s = float("-inf")
        self._published_ts = self._delivered_ts = 0
        self._delivered: Final = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._begun: asyncio.Future[nokv.NokvError | None] | None = None
        """The result of beginning the current watch. It is None while there is no watch."""
        self._linger: asyncio.TimerHandle | None = None

    async def publish(self, store: Keyspace, channel: bytes, message: bytes, time_slice: TimeSlice) -> int:
        """Add a message to a transaction. Returns the number of its receivers on this gateway."""
        check_channel(channel)
        # Let the messages of one second expire at about the same time, because each distinct expiry time costs the
        # watches a read.
        ttl_s = MESSAGE_TTL_S - store.now_ms % 1000 / 1000
        key = self._prefix + next(self._numbers).to_bytes(8)
        record = encode((channel, message))
        store.count_write(len(record))
        store.write_record(key, record[: (step := store.limits.value_bytes_max)], ttl_s)
        for at in range(step, len(record), step - len(CONTINUED)):
            store.write_record(key + at.to_bytes(4), CONTINUED + record[at : at + step - len(CONTINUED)], ttl_s)
        topics = await self._topics_of(channel, time_slice)

        def committed() -> None:
            ts = store.tx.commit_ts or store.tx.start_ts
            self._published_ts = max(self._published_ts, ts)
            for topic in topics:
                for subscriber in self.subscribers.get(topic, ()):
                    subscriber.expected_ts = max(subscriber.expected_ts, ts)

        store.after_commit.append(committed)
        return sum(one.login.rights.read.has(channel) for topic in topics for one in self.subscribers.get(topic, ()))

    async def listen(self) -> None:
        """Begin the watch, unless it runs. Raises NokvError if it cannot begin."""
        while self._begun is None or not self._begun.done():
            if self._begun is None:
                self._begun = asyncio.get_running_loop().create_future()
                self._task = asyncio.create_task(self._watch(self._begun), context=Context())
            if (error := await asyncio.shield(self._begun)) is not None:
                raise error.copy()

    def subscribe(self, subscriber: Subscriber, topic: Topic) -> None:
        """Add a subscription. REQUIRES: `listen` has just returned."""
        if topic not in subscriber.topics:
            if topic.is_pattern and topic not in self._patterns:
                self._patterns[topic] = pattern_of(topic.name, CHANNEL_BYTES_MAX)
            self.subscribers.setdefault(topic, set()).add(subscriber)
            subscriber.topics[topic] = self._published_ts
            subscriber.size_bytes += topic.size_bytes
            self._changed.set()

    def unsubscribe(self, subscriber: Subscriber, topic: Topic) -> None:
        """Remove a subscription, if it exists."""
        if subscriber.topics.pop(topic, None) is not None:
            subscriber.size_bytes -= topic.size_bytes
            self._changed.set()
            self.subscribers[topic].remove(subscriber)
            if not self.subscribers[topic]:
                del self.subscribers[topic]
                self._patterns.pop(topic, None)
            if not self.subscribers:
                self._stop_later()

    def remove(self, subscriber: Subscriber) -> None:
        """Remove all subscriptions of a connection."""
        for topic in list(subscriber.topics):
            self.unsubscribe(subscriber, topic)

    async def catch_up(self, subscriber: Subscriber, wait_s: float) -> None:
        """Wait until a connection has got the messages that were published for it on this gateway."""
        expected_ts = subscriber.expected_ts
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                while subscriber.topics and self._delivered_ts < expected_ts:
                    self._delivered.clear()
                    await self._delivered.wait()

    async def close(self) -> None:
        """End the watch."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        if self._linger is not None:
            self._linger.cancel()

    def own_counts(self) -> Counts:
        """The counts of this gateway."""
        channels = {topic.name: len(group) for topic, group in self.subscribers.items() if not topic.is_pattern}
        patterns = {topic.name: [one.login.name for one in self.subscribers[topic]] for topic in self._patterns}
        return Counts(channels, patterns)

    async def other_counts(self, age_s: float) -> list[Counts]:
        """The counts of the other gateways. An earlier result is used for `age_s`."""
        oldest_s = monotonic() - age_s
        async with self._reading:
            if self._read_s <= oldest_s:
                notes = await self._notes.read(SUBJECT)
                self._others = [msgspec.msgpack.decode(note, type=Counts) for note in notes]
                self._read_s = monotonic() + sum(map(len, notes)) // BYTES_PER_S
        return self._others

    async def _announce(self) -> None:
        """Share the counts of this gateway until the task is cancelled."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(RENEWAL_S):
                    await self._changed.wait()
            self._changed.clear()
            note = encode(self.own_counts())
            await self._notes.write(SUBJECT, note, COUNTS_TTL_S + len(note) // BYTES_PER_S)
            await asyncio.sleep(COUNTS_PAUSE_S + min(len(note), NOTE_BYTES_MAX) // BYTES_PER_S)

    def _stop_later(self) -> None:
        if self._linger is not None:
            self._linger.cancel()
        self._linger = asyncio.get_running_loop().call_later(LINGER_S, self._stop_if_unused)

    def _stop_if_unused(self) -> None:
        if not self.subscribers and self._task is not None and self._begun is not None and self._begun.done():
            self._begun = None
            self._task.cancel()

    async def _watch(self, begun: asyncio.Future[nokv.NokvError | None]) -> None:
        announcing = asyncio.create_task(self._announce())
        try:
            async with self.db.watch(prefix=MESSAGES, batches=True) as commits:
                self._delivered_ts = self._published_ts = commits.position
                begun.set_result(None)
                self._stop_later()
                async for changes in commits:
                    ts = changes[0].commit_ts
                    records = sorted((one.key, one.value) for one in changes if one.value is not None)
                    for _key, parts in groupby(records, lambda pair: pair[0][: len(self._prefix) + 8]):
                        record = b"".join([part.removeprefix(CONTINUED) for _, part in parts])
                        try:
                            await self.deliver(*_decode(record), ts)
                        except msgspec.DecodeError as error:
                            log_event(log, serving.GATEWAY_MESSAGE_INVALID, prefix=MESSAGES, cause=error)
                    self._delivered_ts = ts
                    self._delivered.set()
        except nokv.NokvError as error:
            if begun.done():
                log_event(log, serving.GATEWAY_SUBSCRIBERS_DROPPED, cause=error)
            else:
                begun.set_result(error)
        finally:
            begun.cancel()
            if self._begun is begun:
                self._begun = None
                for subscriber in {one for group in self.subscribers.values() for one in group}:
                    self._disconnect(subscriber)
            announcing.cancel()
            await self._notes.write(SUBJECT, encode(self.own_counts()), COUNTS_TTL_S)

    async def deliver(
        self, channel: bytes, message: bytes, ts: int = 1 << 64, only: Container[Subscriber] | None = None
    ) -> None:
        """Send a message to the connections of this gateway that have subscribed before `ts`.

        If `only` is given, other subscribers get nothing.
        """
        if not self.subscribers:
            return
        first = next(iter(next(iter(self.subscribers.values()))))
        users = first.login.users
        time_slice = first.share.time_slice()
        while users.login_required and users.is_outdated:
            await asyncio.sleep(RIGHTS_PAUSE_S)
        for topic in await self._topics_of(channel, time_slice):
            words = [b"pmessage", topic.name] if topic.is_pattern else [b"message"]
            push = Push([*words, channel, message])
            async for subscriber in time_slice.paced(list(self.subscribers.get(topic, ()))):
                if ts <= subscriber.topics.get(topic, ts) or (only is not None and subscriber not in only):
                    continue
                if subscriber.login.rights.read.has(channel):
                    subscriber.outlet.push(push)
                elif not topic.is_pattern or subscriber.login.is_missing:
                    self._disconnect(subscriber)
        await asyncio.sleep(0)  # let the event loop send, even while a backlog of messages is delivered

    def _disconnect(self, subscriber: Subscriber) -> None:
        self.remove(subscriber)
        subscriber.outlet.disconnect()

    async def _topics_of(self, channel: bytes, time_slice: TimeSlice) -> list[Topic]:
        patterns = time_slice.paced(list(self._patterns.items()))
        return [Topic(channel, False), *[topic async for topic, pattern in patterns if pattern.fullmatch(channel)]]


def check_channel(name: bytes) -> None:
    """Raise CommandError if a channel or a pattern is too long."""
    if len(name) > CHANNEL_BYTES_MAX:
        raise CommandError(f"ERR the channel or pattern has {len(name)} bytes, the limit is {CHANNEL_BYTES_MAX}")
