"""Tests for the size and traffic reports of a simulated cluster."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest

import shardkv
from labrpc.errors import Refused
from shardctrler.types import ShardId
from shardkv import InvalidArgument, PermissionDenied, Put, Unavailable
from shardkv.cli.usage import hot_text, usage_text
from shardkv.client import usage
from shardkv.group.server import listing, shard_sizes, size_scan
from shardkv.protocol import admin
from shardkv.protocol.files import HEAD, Head
from shardkv.protocol.usage import SCAN, ScanOptions, ScanReply, ScanRequest
from tests.support.http import World, series, with_world
from tests.support.limited_users import SHARDS, AuthorizedCluster, shard_of, with_users
from tests.support.users import READER, WATCHER


async def repeat(operation: Callable[[], Awaitable[object]], rate: int, seconds: int) -> None:
    for _ in range(rate * seconds):
        await asyncio.gather(operation(), asyncio.sleep(1 / rate))


def test_the_embedded_store_groups_keys_and_counts_files_at_their_size(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "store") as kv:
        assert usage_text(kv.usage(), 10) == "0 keys, 0 B\n"
        kv.put_many({"top": "1", "a/1": "22", "a/b/1": "333", "a/b/c/1": "", "r::x::1": "v"})
        kv.put(b"\xff\xff\xff", "behind the hidden keys")
        kv.put("big/value", bytes(300_000))
        for name, size in (("big/file", 1_200_000), ("big/inline", 100)):
            with kv.files.open(name, "wb") as file:
                file.write(bytes(size))

        report = kv.usage(limit=3)

        assert report.prefixes == ((b"big/", 3, 1_500_127), (b"", 3, 37), (b"a/", 3, 20))
        assert report.largest == (
            (b"big/file", 1_200_008), (b"big/value", 300_009), (b"big/inline", 110),
        )  # fmt: skip
        assert (report.keys, report.size, report.chunk_size) == (9, 1_500_184, 1_200_000)
        assert sum(shard.size for shard in report.shards) == 300_184
        assert kv.usage("a/", depth=1).prefixes == ((b"a/b/", 2, 15), (b"a/", 1, 5))
        assert [one.prefix for one in kv.usage("a", depth=3).prefixes] == [
            b"a/b/", b"a/b/c/", b"a/",
        ]  # fmt: skip
        assert kv.usage("r", delimiter="::", depth=2).prefixes == ((b"r::x::", 1, 8),)
        assert "57 B     0%     6  (other prefixes)" in " ".join(
            usage_text(kv.usage(limit=1), 1).splitlines()
        )
        bad: dict[str, Any]
        for bad in ({"depth": -1}, {"limit": 101}, {"delimiter": ""}, {"depth": 1.5}):
            with pytest.raises(InvalidArgument, match=next(iter(bad))):
                kv.usage(**bad)


@pytest.mark.parametrize(
    "value",
    [HEAD + b"junk", Head("id", -5, 1, b"", 0).encode(), Head("id", 2**63, 1, b"", 0).encode()],
)
def test_an_invalid_file_head_counts_as_a_plain_value(value: bytes) -> None:
    assert size_scan._file_sizes(value) == (len(value), 0)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(8))
def test_a_scan_is_exact_while_shards_move_and_a_leader_dies(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(size_scan, "STEP_ROWS_MAX", 2)
    rng = Random(seed)
    model = {b"p%d/%d" % (n % 5, n): bytes(rng.randrange(300)) for n in range(300)}
    sizes = {key: len(key) + len(value) for key, value in model.items()}

    async def scenario(world: AuthorizedCluster) -> None:
        cluster = world.cluster
        await world.ops.put_many(model)

        async def disturb() -> None:
            for turn in range(12):
                await world.controller.move(ShardId(turn % SHARDS), rng.choice(cluster.gids))
                if turn == 6 and (leader := cluster.leader(cluster.gids[0])):
                    leader.crash()
                await asyncio.sleep(rng.random() / 10)

        disturbing = asyncio.ensure_future(disturb())
        while not disturbing.done():
            report = await world.ops.usage(limit=5)
            assert (report.keys, report.size) == (len(model), sum(sizes.values()))
            for shard, keys, size in report.shards:
                own = [size for key, size in sizes.items() if shard_of(key) == shard]
                assert (keys, size) == (len(own), sum(own))
            for prefix, keys, size in report.prefixes:
                assert (keys, size) == (60, sum(sizes[k] for k in sizes if k.startswith(prefix)))
            assert [*report.largest] == sorted(sizes.items(), key=lambda p: (-p[1], p[0]))[:5]
        await disturbing

    with_users(scenario, seed=seed)


def test_prefix_overflow_keeps_largest_and_reports_error_bound(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(usage, "PREFIXES_MAX", 16)

    async def scenario(world: AuthorizedCluster) -> None:
        await world.ops.put_many({f"{n:03}/k": "v" for n in range(100)})
        await world.ops.put_many({f"big/{n:02}": bytes(94) for n in range(20)})
        report = await world.ops.usage(limit=100)
        assert (report.keys, report.size, report.prefixes[0].prefix) == (120, 2600, b"big/")
        assert 0 < report.prefix_error >= 2000 - report.prefixes[0].size >= 0
        assert len(report.prefixes) <= 16
        assert "too many prefixes" in usage_text(report, 10)

    with_users(scenario)


@pytest.mark.parametrize("report", ["count", "usage"])
def test_progress_rises_to_the_number_of_keys(report: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(size_scan, "STEP_ROWS_MAX", 5)
    monkeypatch.setattr(listing, "COUNT_KEYS_MAX", 5)

    async def scenario(world: AuthorizedCluster) -> None:
        await world.ops.put_many({f"key/{n}": "v" for n in range(50)})
        totals: list[int] = []
        await getattr(world.ops, report)(progress=totals.append)
        assert totals == sorted(totals) and totals[0] < totals[-1] == 50
        with pytest.raises(InvalidArgument, match="progress must be a function"):
            await getattr(world.ops, report)(progress=True)

    with_users(scenario)


def test_a_step_is_bounded_and_sends_no_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(size_scan, "STEP_BYTES_MAX", 25_000)

    async def scenario(world: AuthorizedCluster) -> None:
        await world.ops.put_many({f"web/{{a}}{n}": bytes(10_000) for n in range(5)})
        shard = shard_of(b"{a}")
        gid, to = world.leader_of(shard)

        async def step(at: int) -> bytes:
            request = ScanRequest(gid, 0, ScanOptions(b"web/", b"/", 1, 10), ((at, b""),))
            return await world.connections(READER).call(to, SCAN, admin.encode(request), timeout=5)

        body = await step(shard)
        assert len(body) < 200
        assert admin.decode_reply(ScanReply, body).shards == ((3, 30_024, 0, b"web/{a}2", ()),)
        with pytest.raises(Refused, match="shard out of range"):
            await step(SHARDS)

    with_users(scenario)


def test_key_names_need_permission_to_list_the_prefix() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        for _ in range(3):
            await world.ops.put_many({"web/a": "1", "other/secret": "1"})
        reader, watcher = world.clerk(READER), world.clerk(WATCHER)
        assert (await reader.usage("web/")).largest == ((b"web/a", 6),)
        assert [one.key for one in (await reader.hot("web/")).written_keys] == [b"web/a"]
        for report in (reader.usage, reader.hot):
            for prefix in ("", "web", "other/"):
                with pytest.raises(PermissionDenied, match="list keys"):
                    await report(prefix)
        shards_only = await watcher.hot(limit=0)
        assert shards_only.shards and not shards_only.written_keys

    with_users(scenario)


def test_without_a_quorum_a_scan_fails_and_traffic_is_partial() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        await world.ops.put("k", "v")
        await world.ops.hot()
        for node in [*world.cluster.nodes.values()][:2]:
            node.crash()
        with pytest.raises(Unavailable, match=f"{SHARDS} of {SHARDS} shards left"):
            await world.ops.usage(timeout=3)
        assert [*(await world.ops.hot()).missing] == ["n1", "n2"]

    with_users(scenario)


@pytest.mark.long
def test_rates_stay_right_when_a_shard_moves() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        kv, shard = world.ops, shard_of(b"{a}1")

        async def move() -> None:
            await asyncio.sleep(35)
            (other,) = set(world.cluster.gids) - {world.leader_of(shard)[0]}
            await world.controller.move(ShardId(shard), other)

        await asyncio.gather(
            repeat(lambda: kv.get("{a}1"), 4, 40),
            repeat(lambda: kv.get("{a}1", consistency="spread"), 4, 40),
            repeat(lambda: kv.batch([Put("{a}2", "v"), Put("{a}2", "w")]), 2, 40),
            move(),
        )
        report = await kv.hot()
        reads, writes = pytest.approx(8, rel=0.1), pytest.approx(4, rel=0.1)
        assert report.shards[0] == (shard, reads, writes)
        assert (report.read_keys, report.written_keys) == (
            ((b"{a}1", reads),),
            ((b"{a}2", writes),),
        )
        assert "writes/s  key" in hot_text(report, 10)

    with_users(scenario)


def test_http_and_metrics(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shard_sizes, "PAUSE_SECONDS", 5)

    async def scenario(world: World) -> None:
        http, clerk = world.http, world.fronts[0].clerk
        assert clerk is not None

        async def total(name: str) -> float:
            bodies = [(await front.http.get("/metrics")).body for front in world.fronts]
            assert not any(b"secret" in body for body in bodies)
            return sum(value for body in bodies for _, value in series(body).get(name, []))

        for _ in range(3):
            await clerk.put(b"secret\xff/1", "12345")
        found = (await http.get("/usage")).json()
        assert found["prefixes"] == [{"prefix_base64": "c2VjcmV0/y8=", "keys": 1, "size": 14}]
        assert (await http.get("/hot")).json()["written_keys"][0]["key_base64"] == "c2VjcmV0/y8x"
        for bad in ("/usage?depth=99", "/usage?delimiter=", "/hot?limit=-1", "/hot?depth=1"):
            assert (await http.get(bad)).status == 400
        scans = await asyncio.gather(*[http.get("/usage") for _ in range(3)])
        assert sorted(scan.status for scan in scans) == [200, 200, 429]

        assert await total("shardkv_shard_operations_total") == 3
        await asyncio.sleep(1)
        assert (await total("shardkv_shard_keys"), await total("shardkv_shard_bytes")) == (1, 14)
        await http.put("/kv/secret2", "1")
        assert await total("shardkv_shard_keys") == 1, "a scrape does not scan"
        await asyncio.sleep(5)
        await total("shardkv_shard_keys")
        await asyncio.sleep(1)
        assert await total("shardkv_shard_keys") == 2

    with_world(tmp_path, scenario, fronts=3)


def test_hot_waits_until_a_new_stores_node_has_registered() -> None:
    async def main() -> None:
        async with shardkv.aio.open(":memory:") as kv:
            assert not (await kv.hot()).missing

    for _ in range(5):
        asyncio.run(main())
