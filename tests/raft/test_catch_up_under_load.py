"""Tests that a follower of a large group catches up while writes continue."""

import asyncio

import pytest

from labrpc.sim.loop import run
from raft.core.config import RaftConfig
from raft.host import catch_up_guard
from raft.host.follower_retention import ABSENCE_SECONDS_MAX
from raft.host.host import HOUSEKEEPING_SECONDS, CompactionConfig, Host
from raft.host.replica import Replica
from tests.support.hosts import GID, Node, World, ledger

pytestmark = pytest.mark.long

LOG_BYTES = 20_000
COMMAND = bytes(5_000)
SHORT_LOG = CompactionConfig(log_bytes_max=LOG_BYTES, snapshot_log_bytes_max=2 * LOG_BYTES)
SMALL_MESSAGES = RaftConfig(append_bytes_max=20_000, inflight_bytes_max=40_000)


async def start_group(compaction: CompactionConfig = SHORT_LOG) -> tuple[World, Node, Node]:
    """Return a group with 500 kB of data, its leader and a follower."""
    world = World(1, config=SMALL_MESSAGES, compaction=compaction)
    leader = await world.found("n1")
    await world.join("n2")
    follower = await world.join("n3")
    await write(leader, 100)
    return world, leader, follower


async def write(leader: Node, count: int) -> None:
    for _ in range(count):
        await leader.rsm.submit(COMMAND)
    await asyncio.sleep(3 * HOUSEKEEPING_SECONDS)


def host_of(node: Node) -> Host:
    assert node.host is not None
    return node.host


@pytest.mark.parametrize("was_leader", [False, True])
def test_replica_that_was_down_for_a_minute_needs_no_snapshot(was_leader: bool) -> None:
    async def main() -> None:
        world, leader, follower = await start_group()
        absent = leader if was_leader else follower
        absent.kill()
        leader = await world.leader()
        streams = leader.replica.transfers.stream_number
        await write(leader, 50)
        await asyncio.sleep(60)

        await absent.start()
        await write(leader, 10)

        assert ledger(absent.replica) == ledger(leader.replica)
        assert leader.replica.transfers.stream_number == streams
        assert host_of(leader).log_bytes(GID) <= LOG_BYTES

    run(main())


@pytest.mark.parametrize("limit", ["absence", "share of the data", "disk space", "entries"])
def test_log_is_retained_for_a_follower_only_within_limits(limit: str) -> None:
    async def main() -> None:
        few_entries = CompactionConfig(log_bytes_max=LOG_BYTES, log_entries_max=12)
        _, leader, follower = await start_group(few_entries if limit == "entries" else SHORT_LOG)
        follower.kill()
        await write(leader, 50)
        assert host_of(leader).log_bytes(GID) > 50 * len(COMMAND)

        if limit == "absence":
            await asyncio.sleep(ABSENCE_SECONDS_MAX)
        elif limit == "disk space":
            host_of(leader).log_retention.has_spare_space = lambda: False
        await write(leader, 70 if limit == "share of the data" else 20)

        assert host_of(leader).log_bytes(GID) <= LOG_BYTES

    run(main())


@pytest.mark.parametrize("has_space", [True, False])
def test_large_snapshot_may_retain_a_log_of_its_own_size(has_space: bool) -> None:
    async def main() -> None:
        _, leader, follower = await start_group()
        host_of(leader).log_retention.has_spare_space = lambda: has_space
        leader.replica.transfers.send(follower.replica.id)
        follower.crash()

        await write(leader, 100)

        assert leader.replica.transfers.abort_count == (0 if has_space else 1)

    run(main())


@pytest.mark.parametrize("applies", [True, False])
def test_follower_catches_up_as_fast_as_it_applies_unless_it_is_stuck(
    applies: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise it could be made the leader, and then apply its backlog while clients wait."""
    monkeypatch.setattr(catch_up_guard, "UNAPPLIED_BYTES_MAX", 100_000)

    async def main() -> None:
        _, leader, follower = await start_group(CompactionConfig())
        await host_of(follower).compact()
        follower.kill()
        await write(leader, 300)
        await follower.start()
        slow, should_apply = follower.replica, Replica.should_apply.__get__
        monkeypatch.setattr(
            Replica, "should_apply", property(lambda one: one is not slow and should_apply(one))
        )

        async with asyncio.timeout(120):
            while slow.core.log.last != leader.replica.core.log.last:
                await asyncio.sleep(0.2)
                if applies and should_apply(slow):
                    slow.apply()

        backlog = slow.core.log.last.index - slow.applied
        assert backlog < 40 if applies else backlog == 300

    run(main())
