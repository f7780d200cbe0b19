"""When a node rehearses its restart, in virtual time."""

import asyncio
from random import Random

from labrpc.sim.loop import run
from raft.host.background import cancel_and_wait, start_background_task
from shardkv.node.rehearser import PAUSE_SECONDS, RETRY_SECONDS, SECONDS_PER_NODE, Rehearser
from shardkv.protocol.self_check import FailedConnection, Problem, Rehearsal, SelfCheckRequest

BROKEN = Rehearsal((Problem("settings", "node.yaml is missing"),))


class Node:
    """A node whose rehearsal takes a while, and reports the state at its beginning."""

    def __init__(self):
        self.state, self.seconds, self.runs = Rehearsal(), 0.1, []
        self.rehearser = Rehearser(self._rehearse, lambda: 3, Random(1))

    async def _rehearse(self, nodes):
        self.runs.append(nodes)
        state = self.state
        await asyncio.sleep(self.seconds)
        return state

    async def ask(self, *nodes, age=0, wait=6):
        """Return a current result, or None."""
        is_current = await self.rehearser.refresh(SelfCheckRequest(nodes, 1000 * age, 1000 * wait))
        return self.rehearser.latest if is_current else None


def with_node(scenario):
    async def main():
        node = Node()
        task = start_background_task(node.rehearser.run(), "the service failed")
        await scenario(node)
        await cancel_and_wait(task)

    return lambda: run(main())


@with_node
async def test_a_rehearsal_that_began_before_the_request_is_no_evidence(node):
    earlier = asyncio.create_task(node.ask())
    await asyncio.sleep(0.05)
    node.state = BROKEN

    assert await node.ask() == BROKEN
    assert await earlier == Rehearsal()


@with_node
async def test_only_a_recent_success_for_the_same_nodes_is_reused(node):
    await node.ask("n2")
    await node.ask("n2", age=10)
    assert node.runs == [{"n2"}]

    node.state = BROKEN
    assert await node.ask("n2", "n3", age=10) == BROKEN
    node.state = Rehearsal()
    assert await node.ask("n2", "n3", age=10) == Rehearsal()
    node.state = BROKEN
    await asyncio.sleep(10)
    assert await node.ask("n2", "n3", age=10) == BROKEN


@with_node
async def test_many_callers_share_a_limited_rate(node):
    async def ask(delay):
        await asyncio.sleep(delay)
        return await node.ask()

    assert all(await asyncio.gather(*[ask(n / 50) for n in range(250)]))
    assert len(node.runs) <= 5 / PAUSE_SECONDS + 1


@with_node
async def test_files_that_are_being_replaced_raise_no_alarm(node):
    node.state = BROKEN
    asking = asyncio.create_task(node.ask())
    await asyncio.sleep(0.5)
    node.state = Rehearsal()

    assert node.rehearser.latest == await asking == Rehearsal()


@with_node
async def test_a_rehearsal_that_hangs_is_not_a_success_and_is_not_started_again(node):
    node.seconds = 1000

    assert [await node.ask(), await node.ask(age=10)] == [None, None]
    assert len(node.runs) == 1


@with_node
async def test_a_fault_and_its_repair_are_found_without_a_request(node):
    node.state = BROKEN
    await asyncio.sleep(4 * SECONDS_PER_NODE)
    assert node.rehearser.latest == BROKEN

    node.state = Rehearsal()
    await asyncio.sleep(RETRY_SECONDS + 1)
    assert node.rehearser.latest == Rehearsal()


def test_a_node_that_may_have_stopped_is_reported_only_to_the_caller(caplog):
    @with_node
    async def scenario(node):
        node.state = Rehearsal(unreachable=(FailedConnection("n2", "peer", "refused"),))

        assert await node.ask("n2") == node.state
        assert len(node.runs) == 2, "a new failure is confirmed"

    scenario()
    assert not caplog.records


@with_node
async def test_an_inconclusive_rehearsal_is_not_current_and_keeps_an_earlier_failure(node):
    node.state = Rehearsal(inconclusive=("n2",))
    assert await node.ask() is None
    assert not node.rehearser.latest.failed_connections

    blocked = (FailedConnection("n2", "peer", "timed out"),)
    node.state = Rehearsal(failed_connections=blocked)
    await node.ask()
    node.state = Rehearsal(inconclusive=("n2",))
    await node.ask()
    assert node.rehearser.latest.failed_connections == blocked

    node.state = Rehearsal()
    assert await node.ask() == Rehearsal()
