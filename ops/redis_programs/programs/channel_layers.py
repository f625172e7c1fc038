"""Django Channels with either layer of channels_redis: a consumer gets messages through its group and its channel."""

import asyncio
import sys
from pathlib import Path

import journal
from asgiref.testing import ApplicationCommunicator
from channels.generic.websocket import AsyncWebsocketConsumer
from channels.layers import get_channel_layer
from django.conf import settings

BACKENDS = {"core": "channels_redis.core.RedisChannelLayer", "pubsub": "channels_redis.pubsub.RedisPubSubChannelLayer"}
HOST = {"address": journal.URL, "socket_timeout": 15}
"""An idle consumer blocks for 5 s, which is the default timeout of redis-py 8. It would fail with Redis too."""
CHANNEL_FILE = Path("channel")


class Chat(AsyncWebsocketConsumer):
    groups = ("chat",)

    async def connect(self) -> None:
        await self.accept()
        # The layer does not wait for the reply to SUBSCRIBE. A message to the group shows that it is in effect.
        await self.channel_layer.group_send("chat", {"type": "chat.joined"})

    async def chat_joined(self, _event: object) -> None:
        CHANNEL_FILE.write_text(self.channel_name)

    async def chat_message(self, event: dict[str, int]) -> None:
        journal.execute(event["number"])


async def receive() -> None:
    browser = ApplicationCommunicator(Chat.as_asgi(), {"type": "websocket", "path": "/"})
    await browser.send_input({"type": "websocket.connect"})
    await browser.future


async def send(number: int) -> None:
    message = {"type": "chat.message", "number": number}
    if number % 2:
        await get_channel_layer().group_send("chat", message)
    else:
        await get_channel_layer().send(CHANNEL_FILE.read_text(), message)


if __name__ == "__main__":
    layer, role = sys.argv[1:]
    settings.configure(CHANNEL_LAYERS={"default": {"BACKEND": BACKENDS[layer], "CONFIG": {"hosts": [HOST]}}})
    with asyncio.Runner() as runner:
        if role == "receive":
            runner.run(receive())
        else:
            journal.wait_until(CHANNEL_FILE.exists)
            journal.repeat(lambda number: runner.run(send(number)))
