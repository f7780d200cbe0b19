"""A store with one of everything, and a check that a copy of it behaves like the original.

Both take an asyncio client. Each kind of data has a prefix of its own, so that a test can also copy
one kind at a time.
"""

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass
from random import Random

import pytest

import shardkv
from shardkv.common.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from shardkv.protocol.hinted_handoff import ID_BYTES
from shardkv.protocol.redis_segments import is_segment_key
from shardkv.store.async_store import AsyncStore
from tests.support.internal_rows import raw_rows
from tests.support.redis_keys import Keys

KINDS = (
    "text", "binary", "large", "ttl", "lease", "lock", "sibling",
    "record", "model", "file", "expiring-file", "redis-small", "redis-large",
)  # fmt: skip
DAY = 86_400
VALUES = {
    "text": {b"text/a": "caf\xe9".encode(), b"text/empty": b"", b"text/formula": b'=1;"2",\r\n'},
    "binary": {b"binary/\xff\x00": b"1", b"binary/value": bytes(range(256))},
    "large": {b"large/value": b"v" * VALUE_BYTES_MAX, b"large/".ljust(KEY_BYTES_MAX, b"k"): b"1"},
    "ttl": {b"ttl/a": b"1"},
    "lease": {b"lease/a": b"1"},
    "sibling": {b"sibling/a": b"1"},
}
FILES = {"file/small": b"", "file/large": Random(1).randbytes(VALUE_BYTES_MAX + 1)}
ITEMS = {"redis-small": [b"a", b"b"], "redis-large": [b"%0100d" % n for n in range(1500)]}
RECORDS = {"ada": {"email": "ada@example.org", "team": 1}, "bob": {"email": "bob", "team": 2}}


@dataclass
class Account:
    """A model whose index counts a missing field as its default."""

    number: int
    plan: str = "free"


@asynccontextmanager
async def filled(kv: AsyncStore, kinds: Collection[str] = KINDS) -> AsyncIterator[None]:
    """Write the data. The lease and the lock are held until the block ends."""
    for kind in {*kinds} & VALUES.keys() - {"lease"}:
        await kv.put_many(VALUES[kind], ttl=DAY if kind == "ttl" else None)
    if "sibling" in kinds:
        await kv.put(b"{sibling/a}/copy/" + b"00" * ID_BYTES, "2")
    if "record" in kinds:
        records = kv.view("record/")
        await records.create_index("email", unique=True)
        await records.create_index("team")
        await records.put_many(RECORDS)
    if "model" in kinds:
        await kv.view("model/", Account).create_index("plan")
        await kv.put("model/a", '{"number":1}')
    for name, content in (FILES | {"expiring-file/a": b"1"}).items():
        if name.partition("/")[0] in kinds:
            async with kv.files.open(name, "wb") as file:
                await file.write(content)
    if "expiring-file" in kinds:
        assert await kv.expire("expiring-file/a", DAY)
    for kind in {*kinds} & ITEMS.keys():
        redis = Keys()
        redis.ask(b"RPUSH", f"{kind}/a".encode(), *ITEMS[kind])
        assert any(map(is_segment_key, redis.stored)) == (kind == "redis-large")
        await kv.put_many(raw_rows(redis.stored))
    async with kv.lease(DAY) as lease, kv.lock("lock/a" if "lock" in kinds else "other", ttl=DAY):
        if "lease" in kinds:
            await lease.put("lease/a", "1")
        yield


async def assert_is_copy(kv: AsyncStore, kinds: Collection[str] = KINDS, *, has_lock: bool) -> None:
    """Check that a store behaves like one that was filled with these kinds.

    Args:
        has_lock: Whether the copy keeps lock claims, as a backup does. An export leaves them out.
    """
    for kind in {*kinds} & VALUES.keys():
        assert {row.key: row.value async for row in kv.list(f"{kind}/", values=True)} == (
            VALUES[kind]
        ), kind
    for key in ("text/a", "ttl/a", "lease/a", "file/large", "expiring-file/a"):
        if (kind := key.partition("/")[0]) in kinds:
            left = await kv.remaining(key)
            expires = kind in ("ttl", "lease", "expiring-file")
            assert DAY / 2 < left <= DAY + 60 if expires else left is None, (key, left)
    if "lock" in kinds:
        assert (await kv.holder("lock/a") is not None) == has_lock
    if "sibling" in kinds:
        assert [row.value for row in await kv.copies("sibling/a")] == [b"2"]
    if "record" in kinds:
        records = kv.view("record/")
        assert await records.get_many(RECORDS) == RECORDS
        assert sorted(await records.indexes()) == [
            (("email",), True, "ready"),
            (("team",), False, "ready"),
        ]
        assert [key async for key in records.where(team=2).keys()] == ["bob"]  # noqa: SIM118
        with pytest.raises(shardkv.UniqueViolation):
            await records.put("eve", RECORDS["ada"])
    if "model" in kinds:
        found = kv.view("model/", Account).where(plan="free").values()
        assert [record async for record in found] == [Account(1)]
    for name, content in (FILES | {"expiring-file/a": b"1"}).items():
        if name.partition("/")[0] in kinds:
            async with kv.files.open(name) as file:
                assert await file.read() == content, name
    for kind in {*kinds} & ITEMS.keys():
        redis = Keys()
        for prefix in (f"{kind}/", f"{{{kind}/"):
            rows = kv._internals.list_stored(prefix.encode(), values=True)
            redis.stored |= {row.key: row.value async for row in rows}
        assert redis.ask(b"LRANGE", f"{kind}/a".encode(), b"0", b"-1") == ITEMS[kind], kind
