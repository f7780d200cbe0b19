"""Ranges, delimiters and counts against a model, while shards move and leaders crash."""

import asyncio
from collections.abc import Iterable
from random import Random
from typing import Any

import pytest

from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.client import scan
from shardkv.common.limits import KEY_BYTES_MAX
from shardkv.errors import InvalidArgument
from shardkv.group.server import listing, page_merges
from shardkv.protocol.files import HIDDEN, HIDDEN_END
from shardkv.store.async_store import AsyncStore
from tests.support.weaker_reads import World, run_scenario

PIECES = (b"a", b"b", b"/", b"/", b"//", b"\0", b"\xff", b"\xff\xff", b"{t}", b"0")
AWKWARD = (
    b"\0", b"\xff" * KEY_BYTES_MAX, b"a" * KEY_BYTES_MAX, HIDDEN[:-1], b"\xff\xff\xff",
    b"\xff\xffshardkw",
)  # fmt: skip


def word(rng: Random, least: int, most: int) -> bytes:
    return b"".join(rng.choices(PIECES, k=rng.randint(least, most)))


def model(
    keys: Iterable[bytes],
    prefix: bytes,
    start: bytes | None = None,
    end: bytes | None = None,
    reverse: bool = False,
    delimiter: bytes | None = None,
) -> list[tuple[bytes, bool]]:
    """Return the expected entries, each with whether it is a common prefix."""
    entries = set()
    for key in keys:
        if key.startswith(prefix) and key >= (start or b"") and (end is None or key < end):
            head, found, _ = key[len(prefix) :].partition(delimiter) if delimiter else (b"",) * 3
            entries.add((prefix + head + found, True) if found else (key, False))
    return sorted(entries, reverse=reverse)


async def fill(clerk: AsyncStore, rng: Random, count: int) -> set[bytes]:
    """Write awkward keys, and a file whose chunks are hidden. Return the visible keys."""
    keys = {word(rng, 1, 5) for _ in range(count)} | set(AWKWARD)
    await clerk.put_many({key: key[:9] for key in keys})
    async with clerk.files.open(b"file", "wb") as file:
        await file.write(bytes(20_000))
    return keys | {b"file", b"warm"}  # `run_scenario` writes the second.


async def check_one(clerk: AsyncStore, rng: Random, keys: set[bytes]) -> None:
    def bound() -> bytes | None:
        extreme = rng.choice([HIDDEN, HIDDEN + b"d", HIDDEN_END, b"\xff" * (KEY_BYTES_MAX + 1)])
        near = prefix + word(rng, 0, 2)
        return rng.choice([None, None, word(rng, 0, 3), near, rng.choice(sorted(keys)), extreme])

    prefix = rng.choice([b"", word(rng, 0, 2), word(rng, 1, 1)])
    bounds: dict[str, Any] = {"start": bound(), "end": bound()}
    how = bounds | {
        "reverse": rng.random() < 0.5,
        "delimiter": rng.choice([None, None, b"/", b"//", b"\xff", b"a", b"}"]),
    }
    expected = model(keys, prefix, **how)
    rows = [row async for row in clerk.list(prefix, values=True, **how)]
    assert [(row.key, row.is_prefix) for row in rows] == expected, (prefix, how)
    for row in rows:
        if row.key not in (b"file", b"warm"):
            assert row.value == (None if row.is_prefix else row.key[:9])
    assert await clerk.count(prefix, **bounds) == len(model(keys, prefix, **bounds)), (prefix, how)

    names, limit = [name for name, _ in expected], len(expected) // 3 + 1
    paged: list[bytes] = []
    token = None
    for _ in range(3):
        page = await clerk.list_page(prefix, token=token, limit=limit, **how)
        paged += [row.key for row in page.rows]
        if (token := page.token) is None:
            break
    assert (paged, token) == (names, None), (prefix, how)
    if names:
        at = rng.randrange(len(names))
        rest = [row.key async for row in clerk.list(prefix, after=names[at], limit=4, **how)]
        assert rest == names[at + 1 : at + 5], (prefix, how)


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink every budget, so that a few hundred keys need many requests."""
    monkeypatch.setattr(listing, "COUNT_KEYS_MAX", 7)
    monkeypatch.setattr(page_merges, "SCAN_ROWS_MAX", 12)
    monkeypatch.setattr(page_merges, "SCAN_BYTES_MAX", 200)
    monkeypatch.setattr(listing, "SCAN_BYTES_MAX", 200)
    monkeypatch.setattr(page_merges, "SEEK_ROWS", 2)
    monkeypatch.setattr(scan, "rows_wanted", lambda *_: 11)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_ranges_match_the_model(seed: int) -> None:
    async def scenario(world: World) -> None:
        rng = Random(seed)
        keys = await fill(world.clerk, rng, 300)
        for _ in range(80):
            await check_one(world.clerk, rng, keys)

    run_scenario(scenario, groups=2)


@pytest.mark.long
@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("seed", range(6))
def test_ranges_match_the_model_while_shards_move_and_leaders_crash(seed: int) -> None:
    async def scenario(world: World) -> None:
        rng, faults = Random(seed), Random(seed + 100)
        keys = await fill(world.clerk, rng, 200)

        async def disturb() -> None:
            for _ in range(3):
                for _ in range(3):
                    shard, gid = faults.randrange(10), faults.randint(1, 3)
                    await world.admin.move(ShardId(shard), GroupId(gid))
                    await asyncio.sleep(faults.random() / 20)
                if (leader := world.cluster.leader(GroupId(faults.randint(1, 3)))) is not None:
                    leader.crash()
                    await asyncio.sleep(1.5)
                    await leader.start()

        disturbing = asyncio.create_task(disturb())
        while not disturbing.done():
            await check_one(world.clerk, rng, keys)
        await disturbing

    run_scenario(scenario, nodes=5, groups=3)


def test_invalid_arguments_and_foreign_tokens_are_rejected() -> None:
    async def scenario(world: World) -> None:
        clerk = world.clerk
        await clerk.put_many({"a/1": "", "a/2": "", "a/3": ""})
        plain = (await clerk.list_page("a/", limit=1)).token
        backward = (await clerk.list_page("a/", limit=1, reverse=True)).token
        refused: list[tuple[Any, str]] = [
            ({"token": plain, "reverse": True}, "different listing"),
            ({"token": backward}, "different listing"),
            ({"token": backward, "reverse": True, "end": "a/3"}, "different listing"),
            ({"delimiter": ""}, "must not be empty"),
            ({"start": 5}, "start must be bytes or str"),
            ({"end": bytes(KEY_BYTES_MAX + 2)}, "end must be at most"),
            ({"reverse": "no"}, "True or False"),
        ]
        for options, why in refused:
            with pytest.raises(InvalidArgument, match=why):
                await clerk.list_page("a/", **options)

    run_scenario(scenario)


def test_expired_keys_disappear_from_ranges_and_counts() -> None:
    async def scenario(world: World) -> None:
        clerk = world.clerk
        await clerk.put("t/brief/1", "", ttl=1)
        await clerk.put("t/lasting", "")
        assert await clerk.count("t/") == 2
        await asyncio.sleep(5)
        assert await clerk.count("t/") == 1
        level = clerk.list("t/", delimiter="/", reverse=True)
        assert [row.key async for row in level] == [b"t/lasting"]

    run_scenario(scenario)
