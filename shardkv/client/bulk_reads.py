"""Reads many independent keys without an operation of the engine for each.

The keys are first looked up in local memory, or sent to their presumed leaders in whole frames.
A frame is sent only once, and only its rows count. The caller passes every other key to the engine,
so retries, redirects, locks and errors are handled only there.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

from labrpc.errors import RpcError
from labrpc.transport import Address
from shardkv.client.engine.arguments import encode_key
from shardkv.client.engine.inner_forms import INNER_FORMS
from shardkv.client.engine.leader_link import (
    CALL_SECONDS,
    FRAME_OPERATIONS,
    LARGE_REPLY_FRAMES_MAX,
    LeaderLink,
)
from shardkv.client.engine.leaders import LeaderMoved
from shardkv.client.engine.operation import TICK_SECONDS, Pending
from shardkv.client.engine.operations import Operations
from shardkv.common.types import Row
from shardkv.errors import ShardKVError
from shardkv.protocol.kv import BadFrame, Get, decode_reply

OWN_FRAME_KEYS_MIN: Final = 64
"""An asyncio call with fewer keys uses the engine, where it shares frames with other tasks."""
_new: Final = tuple.__new__  # Half the cost of a NamedTuple's constructor.


def get_cached_values(
    cached_row: Callable[[bytes], Row | None], keys: Iterable[Any]
) -> tuple[dict[Any, bytes | None], list[Any]]:
    """Look keys up among rows that are at hand. Return their values, and the keys that remain.

    The dictionary has the remaining keys too, to keep the order. It is left to `get_rows` to
    raise the error for a file or an invalid key.
    """
    values: dict[Any, bytes | None] = {}
    missing = []
    for key in keys:
        try:
            row = cached_row(encode_key(key))
        except ShardKVError:
            missing.append(key)
            continue
        value = values[key] = None if row is None else row.value
        if row is None or (value is not None and value.startswith(INNER_FORMS)):
            missing.append(key)
    return values, missing


class ReadFrame(NamedTuple):
    """The gets of some keys of one group. Any thread may use it."""

    link: LeaderLink
    leader: Address
    keys: list[bytes]

    def encode(self) -> bytes:
        return self.link.encode((), [_new(Get, (key,)) for key in self.keys])

    def add_rows(self, body: bytes, rows: dict[bytes, Row]) -> bool:
        """Add the reply's rows, and return whether more frames may follow. Raises `BadFrame`."""
        reply = decode_reply(body)
        if len(reply.results) != len(self.keys):
            return False
        pairs = zip(self.keys, reply.results, strict=True)
        found = [(key, row) for key, row in pairs if type(row) is Row]
        rows.update(found)
        return len(found) == len(self.keys) and not reply.delay_ms


def plan_frames(
    engine: Operations, keys: Iterable[Any], unused: "asyncio.Future[Any]"
) -> list[ReadFrame]:
    """Return frames for the keys whose leaders are known and not overloaded. Thread-safe.

    Args:
        unused: Any future. It belongs to the operations that only ask for a route.
    """
    routing = engine.shared.view.routing
    if routing is None:
        return []
    try:
        names = [*map(encode_key, keys)]
    except ShardKVError:  # The engine reports it in the order of the keys.
        return []
    shards = [*map(routing, names)]
    owners = engine.locate([*{*shards}])
    frames = []
    for gid in sorted({*owners.values()}):
        own = [name for name, shard in zip(names, shards, strict=True) if owners[shard] == gid]
        if (route := engine.borrow_route(Pending(unused, own[0]))) is not None:
            starts = range(0, len(own), FRAME_OPERATIONS)
            frames += [ReadFrame(*route, own[at : at + FRAME_OPERATIONS]) for at in starts]
    return frames


def reply_seconds(seconds: float) -> float:
    """Return how long a call with this timeout waits for a frame before it uses the engine."""
    return max(TICK_SECONDS, min(seconds / 2, CALL_SECONDS))


async def read_frames(engine: Operations, keys: Iterable[Any], seconds: float) -> dict[bytes, Row]:
    """Return the rows that the leaders provide at once, within half of a timeout."""
    rows: dict[bytes, Row] = {}
    network, loop = engine.network, asyncio.get_running_loop()
    deadline = loop.time() + reply_seconds(seconds)

    async def send(frames: Iterator[ReadFrame]) -> None:
        for frame in frames:
            link, left = frame.link, deadline - loop.time()
            try:
                body = await network.leaders.call(
                    network.transport, link.gid, frame.leader, link.method, frame.encode(), left
                )
                if not frame.add_rows(body, rows):
                    return
            except RpcError, LeaderMoved, BadFrame:
                return

    frames = plan_frames(engine, keys, loop.create_future())
    # Two frames for each group keep both ends busy, and bound the size of the replies.
    groups = dict.fromkeys([frame.link for frame in frames])
    queues = [iter([frame for frame in frames if frame.link is link]) for link in groups]
    await asyncio.gather(*map(send, queues * LARGE_REPLY_FRAMES_MAX))
    return rows
