"""A Django Channels chat on two servers, each with its own channel layer and Redis URL.

`JOBS_LAYER` is the layer's class, and `JOBS_OTHER_URL` is the second server's URL. Both servers run
in this process, and the clients speak ASGI to the consumers directly.
"""

import asyncio
import os
import time
from itertools import cycle, islice

from asgiref.testing import ApplicationCommunicator
from channels.exceptions import ChannelFull
from channels.generic.websocket import AsyncWebsocketConsumer
from channels.layers import channel_layers, get_channel_layer
from django.conf import settings

from tests.programs import jobs

SERVERS = {"near": jobs.URL, "far": os.environ["JOBS_OTHER_URL"]}
MEMBERS = 6
TIMEOUT = 30

settings.configure(
    CHANNEL_LAYERS={
        alias: {"BACKEND": os.environ["JOBS_LAYER"], "CONFIG": {"hosts": [url]}}
        for alias, url in SERVERS.items()
    }
)


class Chat(AsyncWebsocketConsumer):
    """Relays each message to the room in its scope, and announces itself as soon as it joins."""

    def __init__(self, server: str) -> None:
        super().__init__()
        self.channel_layer_alias = server

    async def connect(self) -> None:
        await self.accept()
        await self.channel_layer.group_add(self.scope["room"], self.channel_name)
        await self.receive("joined")

    async def receive(self, text_data: str) -> None:
        await self.channel_layer.group_send(self.scope["room"], {"type": "said", "text": text_data})

    async def said(self, event: dict[str, str]) -> None:
        await self.send(event["text"])


async def expect(members: list[ApplicationCommunicator], text: str) -> None:
    """Check that the next message of each member is `text`."""
    for member in members:
        message = await member.receive_output(TIMEOUT)
        assert message.get("text") == text, f"expected {text!r}, received {message}"


async def talk(first: int, end: int) -> None:
    members: list[ApplicationCommunicator] = []
    for server in [*SERVERS] * (MEMBERS // len(SERVERS)):
        scope = {"type": "websocket", "room": f"room-{first}"}
        member = ApplicationCommunicator(Chat.as_asgi(server=server), scope)
        await member.send_input({"type": "websocket.connect"})
        assert (await member.receive_output(TIMEOUT))["type"] == "websocket.accept"
        members.append(member)
        await expect(members, "joined")
    for number in range(first, end):
        await members[number % MEMBERS].send_input(
            {"type": "websocket.receive", "text": str(number)}
        )
        await expect(members, str(number))
        jobs.square(number)
    for member in members:
        assert await member.receive_nothing(), "a message was delivered twice"
    # redis-py can swallow the cancellation of a blocked read, even with a real Redis, after which
    # the consumer never stops. So the servers exit without shutting their consumers down.
    os._exit(0)


async def overfill() -> list[int]:
    near, far = map(get_channel_layer, SERVERS)
    sent = 0
    try:
        while sent <= near.capacity:
            await near.send("tasks", {"number": sent})
            sent += 1
    except ChannelFull:
        return [(await far.receive("tasks"))["number"] for _ in range(sent)]
    raise AssertionError("the channel accepted more messages than its capacity")


async def broadcast(servers: int, members: int) -> int:
    layers = [channel_layers.make_backend(alias) for alias in islice(cycle(SERVERS), servers)]
    names = {layer: [await layer.new_channel() for _ in range(members)] for layer in layers}
    for layer, (first, *others) in names.items():
        await layer.group_add("everyone", first)
        await layer.connection(0).zadd("asgi:group:everyone", dict.fromkeys(others, time.time()))
    await layers[0].group_send("everyone", {"text": "hello"})
    received = [await layer.receive(name) for layer in layers for name in names[layer]]
    await layers[0].flush()
    return received.count({"text": "hello"})


def submit(first: int, end: int) -> None:
    """Send messages to a room, and check that every member receives each once and in order."""
    asyncio.run(talk(first, end))


def fill() -> list[int]:
    """Send numbers to a channel until it is full, and return those that are then received."""
    return asyncio.run(overfill())


def announce(servers: int, members: int) -> int:
    """Send to a group that has `members` on each server, and return how many receive it."""
    return asyncio.run(broadcast(servers, members))


if __name__ == "__main__":
    jobs.main(submit, fill, announce)
