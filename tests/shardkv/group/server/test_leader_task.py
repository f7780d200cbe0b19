"""Tests that a leader's background task runs for exactly as long as the replica leads."""

import asyncio

from labrpc.sim.loop import run
from raft.host.background import BACKOFF_SECONDS
from raft.types import GroupId
from shardkv.group.server.group_machine import GroupStateMachine
from shardkv.group.server.leader_task import LeaderTask
from shardkv.group.statemachine.store_machine import StoreMachine


class Rounds:
    """A task that runs one round per second and records it."""

    def __init__(self, fails_at: int = -1) -> None:
        self.rsm = GroupStateMachine(StoreMachine(GroupId(1), 4))
        self.lines: list[str] = []
        self._fails_at = fails_at
        self._begun = 0

    def begin(self) -> LeaderTask:
        return LeaderTask(self.rsm, self._go_round, "nobody goes round", self._end)

    async def _go_round(self) -> None:
        self._begun += 1
        mine = self._begun
        try:
            for number in range(1_000):
                self.lines.append(f"task {mine}, round {number}")
                if len(self.lines) == self._fails_at:
                    raise ValueError("a round too many")
                await asyncio.sleep(1.0)
        finally:
            self.lines.append(f"task {mine} is over")

    def _end(self) -> None:
        self.lines.append("forgotten")


def test_task_runs_only_while_leading_and_restarts_each_term() -> None:
    async def main() -> list[str]:
        work = Rounds()
        task = work.begin()
        await asyncio.sleep(5.0)
        assert not work.lines, "a follower does nothing"
        for _ in range(2):
            work.rsm.on_leadership_change(True)
            work.rsm.notify_listeners()  # a notification without a role change
            await asyncio.sleep(1.5)
            work.rsm.on_leadership_change(False)
            await asyncio.sleep(5.0)
        await task.close()
        return work.lines

    assert run(main()) == [
        *("task 1, round 0", "task 1, round 1", "forgotten", "task 1 is over"),
        *("task 2, round 0", "task 2, round 1", "forgotten", "task 2 is over"),
    ]


def test_losing_and_regaining_leadership_at_once_restarts_the_task() -> None:
    async def main() -> list[str]:
        work = Rounds()
        work.rsm.on_leadership_change(True)
        task = work.begin()  # the replica already leads
        await asyncio.sleep(0.5)
        work.rsm.on_leadership_change(False)
        work.rsm.on_leadership_change(True)
        await asyncio.sleep(0.5)
        await task.close()
        return work.lines

    assert run(main()) == [
        *("task 1, round 0", "forgotten", "task 1 is over"),
        *("task 2, round 0", "forgotten", "task 2 is over"),
    ]


def test_failed_task_is_reported_and_restarted() -> None:
    async def main() -> tuple[list[str], list[str]]:
        events: list[str] = []
        asyncio.get_running_loop().set_exception_handler(
            lambda _, what: events.append(what["message"])
        )
        work = Rounds(fails_at=2)
        work.rsm.on_leadership_change(True)
        task = work.begin()
        await asyncio.sleep(1.5 + BACKOFF_SECONDS)
        await task.close()
        return work.lines, events

    lines, events = run(main())

    assert lines == [
        *("task 1, round 0", "task 1, round 1", "task 1 is over"),
        *("task 2, round 0", "forgotten", "task 2 is over"),
    ]
    assert events == ["nobody goes round; retrying in 1 s"]


def test_task_stops_with_its_replica() -> None:
    async def main() -> list[str]:
        work = Rounds()
        work.rsm.on_leadership_change(True)
        work.begin()
        await asyncio.sleep(0.5)
        work.rsm.on_stop()
        await asyncio.sleep(5.0)
        return work.lines

    assert run(main()) == ["task 1, round 0", "forgotten", "task 1 is over"]


def test_closed_task_does_not_restart_on_election() -> None:
    """A node closes its background tasks before its replicas, which keep running briefly."""

    async def main() -> list[str]:
        work = Rounds()
        task = work.begin()
        await task.close()
        work.rsm.on_leadership_change(True)
        await asyncio.sleep(5.0)
        return work.lines

    assert run(main()) == []
