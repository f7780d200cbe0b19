"""Creates segmented collections of every type on a simulated cluster, and finds leaked segments."""

import asyncio
from typing import Any, Final

import pytest

from shardkv.protocol.redis_segments import is_segment_key
from shardkv.redis import committer, segment_staging
from shardkv.store.async_store import AsyncStore
from tests.support.redis_cluster import Client
from tests.support.redis_keys import needed, use_tiny_segments

MEMBERS: Final = [f"member-{at:03}" for at in range(30)]
READ_ALL: Final = {
    "hash": "HGETALL {}",
    "set": "SMEMBERS {}",
    "zset": "ZRANGE {} 0 -1 WITHSCORES",
    "list": "LRANGE {} 0 -1",
    "stream": "XRANGE {} - +",
}
ADD: Final = {
    "hash": "HSET {0} {1} {2}",
    "set": "SADD {0} {1}",
    "zset": "ZADD {0} {2} {1}",
    "list": "RPUSH {0} {1}",
    "stream": "XADD {0} {2}-1 f {1}",
}
"""The commands that add an element, given the key, a member and an ascending number."""
KINDS: Final = tuple(ADD)


@pytest.fixture
def tiny(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make `MEMBERS` a tree whose segments are written before a commit and deleted after it."""
    use_tiny_segments(monkeypatch)
    monkeypatch.setattr(segment_staging, "UNSTAGED_MAX", 4)
    monkeypatch.setattr(committer, "DROPPED_MAX", 1)


def rename_in_place(patch: pytest.MonkeyPatch) -> None:
    """Make renamed collections keep their segments, as the largest did in version 0.9.0."""
    patch.setattr(committer, "plan_moves", lambda *arguments: [])


def filling(kind: str, key: str) -> list[str]:
    """Return the commands that add `MEMBERS` to a key."""
    return [ADD[kind].format(key, member, at) for at, member in enumerate(MEMBERS, 1)]


async def fill(client: Client, kind: str, key: str) -> None:
    replies = await client.ask("MULTI", *filling(kind, key), "EXEC")
    assert isinstance(replies, list), replies
    await asyncio.sleep(0.1)  # The sweep that follows a new collection would hide a later leak.


async def members(client: Client, kind: str, key: str) -> Any:
    """Return the sorted members of a collection, or the error."""
    reply = await client.ask(READ_ALL[kind].format(key))
    if not isinstance(reply, list):
        return reply
    if kind == "stream":
        return sorted(fields[1] for _, fields in reply)
    return sorted(reply[::2] if kind in ("hash", "zset") else reply)


async def stored(kv: AsyncStore) -> dict[bytes, bytes]:
    return {row.key: row.value or b"" async for row in kv._internals.list_stored(values=True)}


async def leaked(kv: AsyncStore) -> set[bytes]:
    """Return the unused segments once background deletes are done. Fail if one is missing."""
    await asyncio.sleep(0.3)
    rows = await stored(kv)
    return {*filter(is_segment_key, rows)} - needed(rows)
