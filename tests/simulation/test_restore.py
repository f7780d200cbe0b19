"""Tests of a simulated cluster that was restored from a backup of another one."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import Unhandled, run
from raft.host.host import CompactionConfig
from raft.ports import Rows
from shardctrler.client import ControllerClient
from shardctrler.types import ShardConfig, ShardId
from shardkv.cluster.backup.restore import rewrite_group
from shardkv.common.types import Put
from shardkv.group.server.version_raiser import VersionRaiser
from shardkv.group.statemachine.rows import VERSIONS, generation_prefix
from shardkv.recipes.files import Files
from shardkv.store.async_store import AsyncStore
from simulator import restores
from simulator.cluster import SimCluster
from simulator.restores import restore_backup
from tests.support.http import SimFront

NSHARDS = 4
KEYS = [b"key %d" % number for number in range(12)]


def new_cluster(seed: str) -> SimCluster:
    return SimCluster(
        RngStreams(seed),
        nodes=3,
        groups=2,
        nshards=NSHARDS,
        compaction=CompactionConfig(log_entries_max=40, keep_entries=5),
        keeps=("app/",),
    )


async def started(seed: str) -> SimCluster:
    cluster = new_cluster(seed)
    for client in await cluster.bootstrap():
        await client.close()
    return cluster


async def restored(old: SimCluster) -> SimCluster:
    new = new_cluster(str(old.chance.rng("next cluster").random()))
    await restore_backup(old, new)
    return new


@asynccontextmanager
async def connected(cluster: SimCluster) -> AsyncIterator[tuple[AsyncStore, ControllerClient]]:
    clerk, controller = cluster.client()
    try:
        yield clerk, controller
    finally:
        await clerk.close()
        await controller.close()


async def write_all(clerk: AsyncStore, value: bytes) -> None:
    """Write every key in one transaction, which spans both groups."""
    await clerk.txn([], [Put(key, value) for key in KEYS])


async def read_all(clerk: AsyncStore) -> list[tuple[bytes | None, int]]:
    rows = [await clerk.get_row(key) for key in KEYS]
    return [(row.value, row.version) for row in rows]


async def move(cluster: SimCluster, controller: ControllerClient, shard: ShardId) -> None:
    owner = (await controller.newest()).config.shards[shard]
    await controller.move(shard, next(gid for gid in cluster.gids if gid != owner))
    number = (await controller.newest()).config.number
    async with asyncio.timeout(20):
        while not cluster.is_stable_at(number):  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.02)


@pytest.mark.long
def test_values_and_versions_are_restored_and_new_versions_are_higher() -> None:
    async def main() -> None:
        old = await started("values")
        async with connected(old) as (clerk, _):
            await write_all(clerk, b"old")
            await clerk.delete(KEYS[0])
            before = await read_all(clerk)

        new = await restored(old)

        assert not any(node.alive for node in old.nodes.values())
        assert [len(new.voters(gid)) for gid in new.placement] == [3, 3, 3]
        async with connected(new) as (clerk, controller):
            assert new.is_stable_at((await controller.newest()).config.number)
            assert await read_all(clerk) == before
            newest = max(version for _, version in before)
            for key, (_, version) in zip(KEYS, before, strict=True):
                assert await clerk.put(key, b"new", if_version=version) > newest

    run(main())


@pytest.mark.long
def test_a_restored_key_expires_after_the_rest_of_its_ttl() -> None:
    async def main() -> None:
        old = await started("ttl")
        now = asyncio.get_running_loop().time
        due = now() + 16
        async with connected(old) as (clerk, _):
            await clerk.put(b"lease", b"held", ttl=16)
            await asyncio.sleep(8)
            # A backup has each shard's last recorded time. A write with a TTL records it.
            await clerk.txn([], [Put(key, b"", ttl=60) for key in KEYS])

        async with connected(await restored(old)) as (clerk, _):
            await asyncio.sleep(due - 0.1 - now())
            assert await clerk.get(b"lease") == b"held"
            await asyncio.sleep(3)
            assert await clerk.get(b"lease") is None

    run(main())


def test_a_file_is_restored() -> None:
    content = Random(1).randbytes(600_000)

    async def main() -> None:
        old = await started("file")
        async with (
            connected(old) as (clerk, _),
            Files(clerk, lambda: 0, Random(2)).open("file", "wb") as writer,
        ):
            await writer.write(content)

        async with (
            connected(await restored(old)) as (clerk, _),
            Files(clerk, lambda: 0, Random(3)).open("file", "rb") as reader,
        ):
            assert await reader.read() == content

    run(main())


def test_an_idempotency_key_in_the_backup_still_deduplicates() -> None:
    async def main() -> None:
        old = await started("idempotency")
        async with connected(old) as (clerk, _):
            version = await clerk.put(b"order", b"placed", if_version=0, idempotency_key="first")

        async with connected(await restored(old)) as (clerk, _):
            assert (
                await clerk.put(b"order", b"placed", if_version=0, idempotency_key="first")
                == version
            )

    run(main())


def test_a_cluster_with_an_http_front_and_a_stopped_node_is_restored(tmp_path: Path) -> None:
    async def main() -> None:
        old = await started("front")
        front = SimFront(old.nodes["n1"], tmp_path)
        async with connected(old) as (clerk, _):
            await clerk.put(b"key", b"value")
            old.nodes["n3"].crash()
            new = await restored(old)
        await front.close()

        async with connected(new) as (clerk, _):
            assert await clerk.get(b"key") == b"value"

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_a_restored_cluster_survives_failovers_shard_moves_and_another_restore(seed: int) -> None:
    async def main() -> None:
        rng = Random(seed)
        cluster = await started(f"generations/{seed}")
        expected: list[tuple[bytes | None, int]] = [(None, 0)] * len(KEYS)
        for generation in range(3):
            if generation:
                cluster = await restored(cluster)
            leader = cluster.leader(rng.choice(cluster.gids))
            assert leader is not None
            leader.crash()
            async with connected(cluster) as (clerk, controller):
                assert await read_all(clerk) == expected
                await move(cluster, controller, ShardId(rng.randrange(NSHARDS)))
                await leader.start()
                await move(cluster, controller, ShardId(rng.randrange(NSHARDS)))
                assert await read_all(clerk) == expected
                await write_all(clerk, b"generation %d" % generation)
                written = await read_all(clerk)
            assert all(new[1] > old[1] for new, old in zip(written, expected, strict=True))
            expected = written

    run(main(), seed=f"generations/{seed}")


def test_the_checkers_detect_a_restore_that_reuses_versions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def rewrite_and_reset_versions(rows: Rows, config: ShardConfig, **options: bool) -> None:
        rewrite_group(rows, config, **options)
        length = len(generation_prefix(ShardId(0), 0))  # type: ignore[arg-type]
        for key, _ in list(rows.range(b"s", b"t")):
            if key[length:] == VERSIONS:
                rows.delete(key)

    monkeypatch.setattr(restores, "rewrite_group", rewrite_and_reset_versions)
    monkeypatch.setattr(VersionRaiser, "is_needed", lambda _: False)

    async def main() -> None:
        old = await started("reused versions")
        async with connected(old) as (clerk, _):
            await clerk.put(b"key", b"old")
            await clerk.delete(b"key")
        async with connected(await restored(old)) as (clerk, _):
            await clerk.put(b"key", b"new")

    with pytest.raises(Unhandled, match="C11: "):
        run(main())
