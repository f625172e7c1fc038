"""The commands of publish/subscribe. Messages reach all gateways (waiting/channels.py), and PUBLISH and PUBSUB
count the subscribers of all gateways."""

from collections.abc import AsyncIterator
from functools import lru_cache
from typing import Final

from nokv.gateway.arguments import CommandError, subcommand_error, subcommand_syntax_error, wrong_number
from nokv.gateway.call import Call, Command, Request, Scope, SessionState
from nokv.gateway.patterns import pattern_of
from nokv.gateway.resp import Push, Reply, Status
from nokv.gateway.waiting.channels import CHANNEL_BYTES_MAX, COUNTS_PAUSE_S, Channels, Topic, check_channel

SUBSCRIBING: Final = frozenset({b"SUBSCRIBE", b"PSUBSCRIBE", b"UNSUBSCRIBE", b"PUNSUBSCRIBE"})
"""Commands with one reply for each channel. The session passes them to `answer_subscriber`."""
_WITH_SUBCOMMANDS: Final = frozenset(
    {b"ACL", b"CLIENT", b"COMMAND", b"CONFIG", b"OBJECT", b"PUBSUB", b"SCRIPT", b"XGROUP", b"XINFO"}
)
_cached_pattern: Final = lru_cache(1024)(pattern_of)


async def publish(call: Call, request: Request) -> Reply:
    channels = call.services.channels
    channel = request[1]
    time_slice = call.session.share.time_slice()
    receivers = await channels.publish(call.store, channel, request[2], time_slice)
    for other in await channels.other_counts(COUNTS_PAUSE_S):
        receivers += other.channels.get(channel, 0)
        async for glob, users in time_slice.paced(other.patterns.items()):
            if _cached_pattern(glob, CHANNEL_BYTES_MAX).fullmatch(channel):
                receivers += sum(call.session.login.users.may_read(user, channel) for user in users)
    return receivers


async def pubsub(call: Call, request: Request) -> Reply:
    """PUBSUB. It shows only what the user may read."""
    local = call.services.channels
    readable = call.session.login.rights.read
    others = await local.other_counts(0)
    time_slice = call.session.share.time_slice()
    found: list[Reply] = []
    match request[1].upper(), request[2:]:
        case b"CHANNELS" | b"NUMPAT" as name, globs if len(globs) <= (name == b"CHANNELS"):
            pattern = pattern_of(globs[0] if globs else b"*", CHANNEL_BYTES_MAX)
            groups = [one.patterns if name == b"NUMPAT" else one.channels for one in (local.own_counts(), *others)]
            topics = time_slice.paced(dict.fromkeys(topic for group in groups for topic in group))
            found = [topic async for topic in topics if readable.has(topic) and pattern.fullmatch(topic)]
            return len(found) if name == b"NUMPAT" else found
        case b"NUMSUB", channels:
            async for channel in time_slice.paced(channels):
                count = len(local.subscribers.get(Topic(channel, False), ()))
                count += sum(other.channels.get(channel, 0) for other in others)
                found += channel, count if readable.has(channel) else 0
            return found
        case b"HELP", []:
            return [Status(f"PUBSUB {usage}") for usage in ("CHANNELS [pattern]", "NUMPAT", "NUMSUB [channel ...]")]
        case b"CHANNELS", _:
            raise subcommand_syntax_error(request)
    raise subcommand_error(request, (b"NUMPAT", b"HELP"))


async def answer_subscriber(session: SessionState, channels: Channels, request: Request) -> AsyncIterator[Reply]:
    """The replies to a checked request of SUBSCRIBING, or to any request in the subscribed mode of RESP2.

    The caller must pass each reply on without waiting, so that no message arrives before the confirmation of its
    subscription.

    Raises:
        CommandError: the request is refused. NokvError: the gateway cannot begin to read messages.
    """
    name = request[0].upper()
    subscriber = session.subscriber
    if name not in SUBSCRIBING:
        _check_ping(request)
        await channels.catch_up(subscriber, session.timer.left_s())
        yield [b"pong", b"".join(request[1:])]
        return
    is_pattern = name.startswith(b"P")
    adds = b"UN" not in name
    names = request[1:]
    if adds:
        check_channel(max(names, key=len))
    else:
        await channels.catch_up(subscriber, session.timer.left_s())
        names = names or [topic.name for topic in subscriber.topics if topic.is_pattern == is_pattern]
        if not names:
            yield Push([name.lower(), None, len(subscriber.topics)])
    async for channel in session.share.time_slice().paced(names):
        if adds:
            await channels.listen()
            channels.subscribe(subscriber, Topic(channel, is_pattern))
        else:
            channels.unsubscribe(subscriber, Topic(channel, is_pattern))
        yield Push([name.lower(), channel, len(subscriber.topics)])


def _check_ping(request: Request) -> None:
    if request[0].upper() != b"PING":
        words = request[: 2 if request[0].upper() in _WITH_SUBCOMMANDS else 1]
        shown = b"|".join(words)[:128].decode("utf-8", "replace").lower()
        code = "EXECABORT Transaction discarded because of:" if shown == "exec" else "ERR"
        raise CommandError(
            f"{code} Can't execute '{shown}': only (P|S)SUBSCRIBE / "
            "(P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
        )
    if len(request) > 2:
        raise wrong_number(b"ping")


async def refuse_in_transaction(_call: Call, _request: Request) -> Reply:
    """A command of SUBSCRIBING between MULTI and EXEC. Its several replies would not fit into the reply of EXEC."""
    raise CommandError("ERR Command not allowed inside a transaction")


COMMANDS: Final = {
    b"PUBLISH": Command(publish),
    b"PUBSUB": Command(pubsub, scope=Scope.LOCAL),
    **dict.fromkeys(sorted(SUBSCRIBING), Command(refuse_in_transaction, scope=Scope.LOCAL)),
}
