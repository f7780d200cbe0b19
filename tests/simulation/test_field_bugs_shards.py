"""Tests based on shard migration and client bugs in other systems, run on simulated clusters.

Each test's docstring cites the bug and describes it. The simulator checks invariants S1 to S9, C3
and R1 to R18. Each test also runs with the corresponding safeguard broken, and must then fail.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from itertools import islice
from random import Random
from typing import Any

import pytest

import shardkv.group.statemachine.transitions
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import SimulationError, run
from raft.host.host import CompactionConfig
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.types import ShardId
from shardkv.common.routing import SlotRouting
from shardkv.common.types import ABSENT, Answer, Row
from shardkv.errors import ShardKVError
from shardkv.group.statemachine.change_log import ChangeLog
from shardkv.group.statemachine.rows import decode_row
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.observer import Observer
from tests.scorecard.sharding import retry_with_new_seq

pytestmark = pytest.mark.long

MOVES = 6
A, B = GroupId(1), GroupId(2)
SHORT_LOGS = CompactionConfig(log_entries_max=10, keep_entries=2)


class Scene:
    """Two three-replica groups that share four shards, with one clerk and an administrator."""

    def __init__(self, cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        self.cluster, self.clerk, self.admin = cluster, clerk, admin
        self.moving = True

    async def moves(self, shard: ShardId, *, pause: float = 0.25) -> None:
        """Move the shard from A to B and back repeatedly, and wait for it to settle."""
        for number in range(MOVES):
            await self.admin.move(shard, (B, A)[number % 2])
            await asyncio.sleep(pause)
        self.moving = False

    async def shard_of_a(self) -> ShardId:
        config = (await self.admin.newest()).config
        return ShardId(config.shards.index(A))

    def keys(self, shard: ShardId, count: int) -> list[str]:
        """Return keys that belong to the shard."""
        routing = SlotRouting(self.cluster.nshards)
        every = (f"key-{number}" for number in range(1000))
        return list(islice((key for key in every if routing(key.encode()) == shard), count))


def run_script(
    script: Callable[[Scene], Coroutine[Any, Any, None]], seed: int, **options: Any
) -> None:
    """Run a script on a new cluster, and fail if a checker reports a violation."""

    async def main() -> None:
        observer = Observer()
        cluster = SimCluster(
            RngStreams(f"field/{seed}"), nodes=6, groups=2, nshards=4, observer=observer, **options
        )
        clerk, admin = await cluster.bootstrap()
        async with asyncio.timeout(200):
            await script(Scene(cluster, clerk, admin))
        await clerk.close()
        await admin.close()
        observer.finish()

    run(main(), seed=f"field/{seed}")


async def dgraph_2338(scene: Scene) -> None:
    shard = await scene.shard_of_a()
    keys = scene.keys(shard, 6)
    for number in range(50):  # more than is copied after the freeze (64 KiB)
        await scene.clerk.put(f"z{number}{{{keys[0]}}}", bytes(8000))
    inserted: list[tuple[str, int]] = []

    async def insert(key: str, rng: Random) -> None:
        number = 0
        while scene.moving:
            number += 1
            await scene.clerk.append(key, f"{number} ")
            inserted.append((key, number))
            await asyncio.sleep(rng.uniform(0, 0.02))

    await asyncio.gather(
        scene.moves(shard), *[insert(key, Random(number)) for number, key in enumerate(keys)]
    )

    assert len(inserted) > 200
    for key in keys:
        numbers = [int(word) for word in (await scene.clerk.get(key) or b"").split()]
        assert numbers == [number for of, number in inserted if of == key], (
            "C3, C4: an insert was lost or duplicated"
        )


@pytest.mark.parametrize("seed", range(2))
def test_dgraph_2338_no_insert_is_lost_during_shard_move(seed: int) -> None:
    """dgraph#2338 (2018): an acknowledged insert was lost when its tablet moved.

    This happened about once in five hours, with no crash or network fault. The insert was written
    at the source after the transfer had passed its key. Here, six clients insert while the shard
    moves back and forth.
    """
    run_script(dgraph_2338, seed)


async def dgraph_4496(scene: Scene) -> None:
    shard = await scene.shard_of_a()
    keys = scene.keys(shard, 4)
    for key in keys:
        await scene.clerk.put(key, f"{key} is here")
    reads = 0

    async def read(key: str) -> None:
        nonlocal reads
        while scene.moving:
            value = await scene.clerk.get(key)
            assert value == f"{key} is here".encode(), f"C1: {key} reads {value!r}"
            reads += 1
            await asyncio.sleep(0.002)

    await asyncio.gather(scene.moves(shard), *[read(key) for key in keys])
    assert reads > 500


@pytest.mark.parametrize("seed", range(2))
def test_dgraph_4496_nothing_reads_as_absent_during_a_move(seed: int) -> None:
    """dgraph#4496 (2020, with #4540 and #4575): reads of existing data returned nulls.

    The target served reads before it had received the tablet, and the source served them after it
    had deleted the tablet.
    """
    run_script(dgraph_4496, seed)


async def dgraph_8581(scene: Scene) -> None:
    shard = await scene.shard_of_a()
    key, other, gone = scene.keys(shard, 3)
    await scene.clerk.put(other, "never written again")
    await scene.clerk.put(gone, "deleted by the next owner")
    for turn in range(MOVES):
        await scene.clerk.append(key, f"{turn} ")
        await scene.admin.move(shard, (B, A)[turn % 2])
        assert await scene.clerk.get(key) == b"".join(b"%d " % n for n in range(turn + 1))
        if turn == 0:
            await scene.clerk.delete(gone)
        assert await scene.clerk.get(gone) is None, "C1: a key deleted at another owner reappeared"
        for node in list(scene.cluster.nodes.values()):
            if turn == 3:  # restart, to check the rows on disk too
                node.kill()
                await node.start()
    assert await scene.clerk.get(other) == b"never written again"
    assert (await scene.admin.newest()).config.shards[shard] == A


@pytest.mark.parametrize("seed", range(2))
def test_dgraph_8581_shard_moved_away_and_back_is_readable(seed: int) -> None:
    """dgraph#8581 (2023): a tablet was unreadable after moving to another group and back.

    The first owner mistook its own deletion marker, or its leftover data, for the current state.
    Here, a shard makes three round trips and every owner writes to it. The log is short, so that
    snapshots carry the shard too.
    """
    run_script(dgraph_8581, seed, compaction=SHORT_LOGS)


async def jetcd_0_8_2(scene: Scene) -> None:
    shard = await scene.shard_of_a()
    (key,) = scene.keys(shard, 1)
    cluster = scene.cluster
    clients = cluster.client_addresses
    reported: list[int] = []

    async def lose_answers() -> None:
        """Deliver requests but drop their responses, at one node after another."""
        while scene.moving:
            for node in cluster.nodes.values():
                for client in clients:
                    cluster.network.cut(node.address, client)
                await asyncio.sleep(0.15)
                cluster.network.heal()
                await asyncio.sleep(0.05)

    async def append() -> None:
        number = 0
        while scene.moving:
            number += 1
            try:
                await scene.clerk.append(key, f"{number} ", timeout=20)
                reported.append(number)
            except ShardKVError:
                continue

    await asyncio.gather(lose_answers(), append(), scene.moves(shard, pause=0.6))
    cluster.network.heal()
    numbers = [int(word) for word in (await scene.clerk.get(key) or b"").split()]
    assert len(reported) > 3 and len(numbers) == len(set(numbers)), "C3: twice"
    assert set(reported) <= set(numbers), "C4: an acknowledged write is missing"
    assert numbers == sorted(numbers)


@pytest.mark.parametrize("seed", range(2))
def test_jetcd_0_8_2_retry_does_not_duplicate_write(seed: int) -> None:
    """jetcd 0.8.2 (2024): the client library retried requests that got no response.

    etcd cannot deduplicate retries, so writes took effect twice, and writes reported as failed had
    been applied. Here, responses are lost at each node in turn while the shard moves, so that the
    retry often goes to a different group than the first attempt.
    """
    run_script(jetcd_0_8_2, seed)


# Injected bugs that these tests must detect


def writes_pass_the_copy_by(patch: pytest.MonkeyPatch) -> None:
    """Do not transfer writes that the source applies behind the transfer's cursor (H01)."""
    patch.setattr(ChangeLog, "record_change", lambda self, key, rows: None)


def reads_before_the_install(patch: pytest.MonkeyPatch) -> None:
    """Serve reads from partial data at the new owner, and from leftover data at the old one."""

    def broken(self: StoreMachine, rows: Any, shard: ShardId, key: bytes) -> Row | Answer:
        held = self.shards[shard]
        raw = rows.get(held.data_prefix + key)
        return ABSENT if raw is None else decode_row(held.data_prefix + key, raw)

    patch.setattr(StoreMachine, "get", broken)


def a_generation_is_used_twice(patch: pytest.MonkeyPatch) -> None:
    """Reuse a generation, so that leftover data reappears when the shard returns (H03)."""
    patch.setattr(shardkv.group.statemachine.transitions, "Generation", lambda index: 1)


@dataclass(frozen=True)
class Bug:
    script: Callable[[Scene], Coroutine[Any, Any, None]]
    breaks: Callable[[pytest.MonkeyPatch], None]
    options: dict[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.script.__name__}-{self.breaks.__name__}"


NOTICED = (
    AssertionError, SimulationError, LookupError, ValueError, TypeError, TimeoutError, ShardKVError,
)  # fmt: skip
TABLE = (
    Bug(dgraph_2338, writes_pass_the_copy_by),
    Bug(dgraph_4496, reads_before_the_install),
    Bug(dgraph_8581, a_generation_is_used_twice, {"compaction": SHORT_LOGS}),
    Bug(jetcd_0_8_2, retry_with_new_seq),
)


@pytest.mark.parametrize("bug", TABLE, ids=str)
def test_scenario_detects_its_injected_bug(bug: Bug, monkeypatch: pytest.MonkeyPatch) -> None:
    bug.breaks(monkeypatch)

    for seed in range(3):
        try:
            run_script(bug.script, seed, **bug.options)
        except NOTICED:
            return
    pytest.fail("nothing was noticed")
