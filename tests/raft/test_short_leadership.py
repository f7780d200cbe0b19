"""Tests for a leadership that starts and ends between two processing rounds of the host.

In a single event loop iteration, a busy node receives the vote that elects it, proposes client
commands, and receives a frame from the next term's leader. The host never observes the replica as
leader, so it reports no loss of leadership, and the proposed commands wait until their indexes are
applied.
"""

import asyncio

import pytest

from labrpc.sim.loop import run
from raft.errors import RaftError
from raft.types import Role
from tests.support.raft_hosts import others, start_three_hosts


@pytest.mark.parametrize("entries", [1, 4])
def test_commands_of_leadership_between_host_rounds_are_answered(entries: int) -> None:
    async def main() -> None:
        world, leader = await start_three_hosts()
        follower, third = others(world, leader)
        replica, core = follower.replica, follower.replica.core
        await world.until(lambda: replica.applied == leader.replica.core.log.last.index)
        assert follower.host is not None
        receive, held = follower.host.receive, list[bytes]()

        # The follower receives a leadership transfer and requests votes. Then it is busy for a
        # while.
        process = world.network.process(follower.address)
        assert process is not None

        def gather(frame: bytes) -> None:
            held.append(frame) if core.role is Role.CANDIDATE else receive(frame)

        process.frame_handler = gather
        leader.replica.transfer_leadership(replica.id)
        await world.until(lambda: core.role is Role.CANDIDATE)
        await world.until(lambda: third.replica.is_leader or leader.replica.is_leader)
        await asyncio.sleep(0.1)

        # One iteration of its loop handles all the frames that have arrived.
        futures = []
        for frame in held:
            was = core.role
            receive(frame)
            if was is not Role.LEADER and core.role is Role.LEADER:
                futures = [follower.rsm.submit(bytes(40_000)) for _ in range(entries)]
                follower.rsm._batcher.release()
        assert futures and core.role is Role.FOLLOWER
        process.frame_handler = receive

        await asyncio.sleep(5)  # 25 E
        waits = [future for future in futures if not future.done()]
        over = asyncio.gather(*futures, return_exceptions=True)
        successor = world.leading()
        assert successor is not None and successor is not follower
        successor.replica.transfer_leadership(replica.id)
        await world.until(lambda: replica.is_leader)
        await asyncio.sleep(1)
        try:
            answer: object = await asyncio.wait_for(follower.rsm.submit(b"later"), 2)
        except RaftError as error:
            answer = error
        assert isinstance(answer, int), f"the leader no longer accepts commands: {answer!r}"
        assert not waits, f"{len(waits)} futures were not resolved within 25 E"
        assert all(isinstance(outcome, RaftError) for outcome in await over)

    run(main())
