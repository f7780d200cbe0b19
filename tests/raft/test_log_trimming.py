"""Tests for trimming the Raft logs of idle groups, on simulated nodes in virtual time."""

import asyncio

from labrpc.sim.loop import run
from raft.host.log_trimming import IDLE_BYTES, TAIL_BYTES, TRIM_BYTES_MIN, LogTrimmer
from tests.support.hosts import GID, Node, World, ledger

COMMAND = bytes(32 * 1024)
MANY = 2 * (TRIM_BYTES_MIN + TAIL_BYTES) // len(COMMAND)


def trimmer_of(node: Node) -> LogTrimmer:
    assert node.host is not None
    return LogTrimmer(
        node.host.replicas,
        node.host._log_store,
        node.host._data_disk.flush,
        node.host.log_retention,
    )


def log_bytes(node: Node) -> int:
    assert node.host is not None
    return node.host.log_bytes(GID)


async def write(leader: Node, count: int) -> None:
    for _ in range(count):
        await leader.rsm.submit(COMMAND)
    await asyncio.sleep(1)


async def three_nodes() -> tuple[World, Node]:
    world = World(1)
    await world.found("a")
    await world.join("b")
    await world.join("c")
    return world, await world.leader()


def test_every_replica_trims_an_idle_log_and_loses_nothing_in_a_crash() -> None:
    async def main() -> None:
        world, leader = await three_nodes()
        await write(leader, MANY)
        for node in world.nodes.values():
            trimmer = trimmer_of(node)
            await trimmer.trim()
            assert log_bytes(node) > TRIM_BYTES_MIN, (
                "a single check cannot show that a group is idle"
            )
            await trimmer.trim()
            assert len(COMMAND) < log_bytes(node) < TAIL_BYTES + 100
        await asyncio.sleep(1)
        for node in world.nodes.values():
            node.crash()
        for node in world.nodes.values():
            await node.start()
        await write(await world.leader(), 1)
        for node in world.nodes.values():
            assert ledger(node.replica) == [COMMAND] * (MANY + 1)

    run(main())


def test_a_busy_log_is_trimmed_only_on_request() -> None:
    async def main() -> None:
        _, leader = await three_nodes()
        trimmer = trimmer_of(leader)
        await write(leader, MANY)
        await trimmer.trim()
        await write(leader, IDLE_BYTES // len(COMMAND))
        await trimmer.trim()
        assert log_bytes(leader) > TRIM_BYTES_MIN
        await trimmer.trim(include_busy=True)
        assert log_bytes(leader) < TRIM_BYTES_MIN

    run(main())


def test_a_short_log_is_left_alone() -> None:
    async def main() -> None:
        _, leader = await three_nodes()
        await write(leader, TRIM_BYTES_MIN // len(COMMAND))
        await trimmer_of(leader).trim(include_busy=True)
        assert log_bytes(leader) > TRIM_BYTES_MIN

    run(main())


def test_a_leader_keeps_the_entries_that_a_follower_lacks() -> None:
    async def main() -> None:
        world, leader = await three_nodes()
        follower = next(node for node in world.nodes.values() if node is not leader)
        follower.crash()
        await write(leader, MANY)
        await trimmer_of(leader).trim(include_busy=True)
        assert log_bytes(leader) > MANY * len(COMMAND)
        await follower.start()
        await world.until(lambda: follower.replica.applied == leader.replica.applied)
        await asyncio.sleep(1)
        await trimmer_of(leader).trim(include_busy=True)
        assert log_bytes(leader) < TRIM_BYTES_MIN

    run(main())
