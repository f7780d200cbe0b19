"""Tests that the cleanup of removed replicas never deletes another replica."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from labrpc.sim.loop import run
from raft.host.background import cancel_and_wait, start_background_task
from raft.host.host import Host
from raft.types import GroupId
from shardctrler.types import DISCARDED, RETIRED, Directory, GroupRecord, NodeAddresses
from shardkv.node.replica_removal import LEADERLESS_SECONDS, ReplicaRemoval
from shardkv.protocol import admin
from shardkv.protocol.admin import MemberStatus
from tests.support import status_reports

UUID = b"u" * 16
G1 = GroupId(1)
OTHERS_ANSWER_AFTER = 0.5


def replica(id: int) -> Any:
    core = SimpleNamespace(is_removed=False, term=1)
    return SimpleNamespace(id=id, core=core, uuid=UUID, has_leader_contact=False, stop_reason=None)


class Others:
    """Nodes that report, after a delay, that replica 2 was removed."""

    def __init__(self) -> None:
        self.queried = False

    async def call(self, to: str, method: str, body: bytes, *, timeout: float) -> bytes:
        self.queried = True
        await asyncio.sleep(OTHERS_ANSWER_AFTER)
        voters = (MemberStatus(1, "n2", ""), MemberStatus(7, "n1", ""))
        held = status_reports.replica(G1, "leader", uuid=UUID, voters=voters, next_id=8)
        return admin.encode(status_reports.node("n2", held))


def test_a_replica_that_came_while_its_predecessor_was_asked_about_stays() -> None:
    """A node may replace its replica of a group just as the other nodes report that the old one was
    removed. Only the old replica may be deleted, not its successor."""

    async def scenario(exchanged: bool) -> list[GroupId]:
        host = SimpleNamespace(node="n1", replicas={G1: replica(2)})
        nodes = {"n2": NodeAddresses("n2:1", "n2:2")}
        feed = SimpleNamespace(view=SimpleNamespace(directory=Directory(1, {}, nodes)))
        others, retired = Others(), list[GroupId]()

        async def retire(gid: GroupId) -> None:
            retired.append(gid)
            del host.replicas[gid]

        departing = ReplicaRemoval(
            cast(Host, host), cast(Any, feed), cast(Any, others), retire, lambda _: True
        )
        task = start_background_task(departing.run(), "the service failed")
        while not others.queried:  # noqa: ASYNC110 - nothing announces it
            await asyncio.sleep(0.1)
        if exchanged:
            host.replicas[G1] = replica(7)
        await asyncio.sleep(LEADERLESS_SECONDS * 3)
        await cancel_and_wait(task)
        return retired

    assert run(scenario(exchanged=False)) == [G1]
    assert run(scenario(exchanged=True)) == []


@pytest.mark.parametrize(
    ("record", "is_unused", "is_deleted"),
    [
        pytest.param(DISCARDED, True, True, id="discarded"),
        pytest.param(DISCARDED, False, False, id="it has held a shard"),
        pytest.param(GroupRecord(RETIRED, 7, ()), True, False, id="abandoned"),
        pytest.param(None, True, False, id="not joined yet"),
    ],
)
def test_only_an_unused_replica_of_a_discarded_group_is_deleted(record, is_unused, is_deleted):
    async def scenario() -> bool:
        host = SimpleNamespace(node="n1", replicas={G1: replica(1)})
        directory = Directory(1, {} if record is None else {G1: record})
        feed = SimpleNamespace(view=SimpleNamespace(directory=directory))

        async def retire(gid: GroupId) -> None:
            del host.replicas[gid]

        removal = ReplicaRemoval(host, feed, Others(), retire, lambda _: is_unused)
        task = start_background_task(removal.run(), "the service failed")
        await asyncio.sleep(LEADERLESS_SECONDS * 3)
        await cancel_and_wait(task)
        return not host.replicas

    assert run(scenario()) is is_deleted
