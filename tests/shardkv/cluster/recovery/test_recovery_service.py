"""Tests for a node's recovery service when the controller is slow to respond."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from labrpc.errors import Refused, Unreachable
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.host.host import Host
from raft.types import GroupId, GroupUuid
from shardctrler.errors import Unavailable
from shardctrler.types import Directory, GroupMember, GroupRecord, View, first_config
from shardkv.cluster.recovery.service import ALONE_SECONDS, LEADS_SECONDS, RecoveryService
from shardkv.protocol import admin
from shardkv.protocol.admin import SUPERSEDED
from shardkv.protocol.recovery import (
    RECREATE_GROUP,
    RETIRE,
    SURVIVOR,
    RecreateGroup,
    RetireReplica,
    SurvivingReplica,
)

CONTROLLER, G1, BOOT = GroupId(0), GroupId(1), 7
OLD, NEW = GroupUuid(b"o" * 16), GroupUuid(b"n" * 16)
DECIDED = View(
    first_config(4),
    Directory(2, {G1: GroupRecord(NEW, 0, (GroupMember("n1", "n1:1"),))}),  # type: ignore[arg-type]
)
COMMANDS = [
    pytest.param(RETIRE, RetireReplica(1, BOOT, OLD, 2), id="delete what it holds"),
    pytest.param(RECREATE_GROUP, RecreateGroup(1, BOOT, OLD, 2, 9, 1, NEW), id="be born again"),
]


class Held:
    """The parts of a replica that recovery uses."""

    def __init__(self, uuid: GroupUuid, id: int, gid: GroupId = G1) -> None:
        self.gid, self.id = gid, id
        self.record = SimpleNamespace(uuid=uuid)
        self.core = SimpleNamespace(leader=0, log=SimpleNamespace(last=(9, 1)))
        self.is_leader = self.installing = False
        self.stop_reason: str | None = None

    def stop(self, because: str) -> None:
        self.stop_reason = because


class World:
    """One node, and a controller that takes a second to respond and is down until
    `answers_from`."""

    endpoints = (Address("n2:1"), Address("n3:1"))
    elsewhere: tuple[GroupUuid, int] | None = None
    """The controller replica on n3. Node n2 is down."""

    def __init__(self, answers_from: float = 0.0) -> None:
        self.host = SimpleNamespace(node="n1", replicas={G1: Held(OLD, 2)})
        self.feed = SimpleNamespace(view=None, listen=self._listen)
        self.done: list[str] = []
        self.listener: Callable[[], None] = lambda: None
        self._handlers: dict[str, Callable[[bytes], Any]] = {}
        self._answers_from = answers_from
        self.service = RecoveryService(
            cast(Host, self.host), cast(Any, self), cast(Any, self), cast(Any, self.feed), BOOT
        )
        self.service.serve(cast(Any, self))

    def serve(self, method: str, handler: Callable[[bytes], Any]) -> None:
        self._handlers[method] = handler

    def _listen(self, listener: Callable[[], None]) -> None:
        self.listener = listener

    async def newest(self, *, timeout: float) -> View:
        await asyncio.sleep(1.0)
        if asyncio.get_running_loop().time() < self._answers_from:
            raise Unavailable("nobody leads")
        return DECIDED

    async def call(self, to: Address, method: str, _: bytes, *, timeout: float) -> bytes:
        assert method == SURVIVOR
        if to != "n3:1" or self.elsewhere is None:
            raise Unreachable(f"{to} is down")
        uuid, id = self.elsewhere
        return admin.encode(
            SurvivingReplica("n3", 1, 0, uuid, id, 2, 9, 2, 9, 9, 1, "n3", "", (), ())
        )

    async def retire(self, gid: GroupId) -> None:
        self.done.append(f"retired {self.host.replicas.pop(gid).id}")

    async def redirect_controller_calls(self) -> None:
        self.done.append("pointed elsewhere")

    async def recreate_group(self, gid: GroupId, uuid: GroupUuid) -> None:
        self.done.append(f"reborn {self.host.replicas[gid].id}")
        self.host.replicas[gid] = Held(uuid, 1003)

    async def send_command(self, method: str, command: tuple[object, ...]) -> bytes:
        answer: bytes = await self._handlers[method](admin.encode(command))
        return answer


@pytest.mark.parametrize(("method", "command"), COMMANDS)
def test_request_aborts_if_replica_was_replaced_meanwhile(
    method: str, command: tuple[object, ...]
) -> None:
    """While the node queries the controller, the replica may be replaced by another of the same
    group."""

    async def main() -> None:
        world = World()
        asked = asyncio.ensure_future(world.send_command(method, command))
        await asyncio.sleep(0.5)
        newcomer = world.host.replicas[G1] = Held(NEW, 5)

        with pytest.raises(Refused) as refused:
            await asked

        assert refused.value.code == "ABORTED"
        assert (world.done, newcomer.stop_reason) == ([], None)

        world = World()
        await world.send_command(method, command)
        assert world.done == ["retired 2" if method == RETIRE else "reborn 2"]

    run(main())


def test_superseded_check_retries_until_controller_responds() -> None:
    """The next change event, which would trigger another check, may be a long time away."""

    async def main() -> None:
        world = World(answers_from=20.0)
        world.feed.view = DECIDED
        world.listener()
        await asyncio.sleep(10.0)
        assert world.host.replicas[G1].stop_reason is None

        await asyncio.sleep(20.0)

        assert world.host.replicas[G1].stop_reason == SUPERSEDED
        await world.service.close()

    run(main())


ELSEWHERE = [
    pytest.param(None, False, id="nobody else has one"),
    pytest.param((OLD, 1800), False, id="a later member of its own group"),
    pytest.param((NEW, 1), False, id="one of the group before"),
    pytest.param((NEW, 1010), False, id="one that was born beside it"),
    pytest.param((NEW, 2004), True, id="one of a group that was born from it"),
]
"""Pairs of another node's replica of group 0 and whether it supersedes the local replica 1004."""


@pytest.mark.parametrize(("elsewhere", "goes"), ELSEWHERE)
def test_retiring_controller_replica_needs_a_newer_incarnation(
    elsewhere: tuple[GroupUuid, int] | None, goes: bool
) -> None:
    """An operator's command is not enough, because no authority above the controller can confirm
    it."""

    async def main() -> None:
        world = World()
        world.elsewhere = elsewhere
        world.host.replicas = {CONTROLLER: Held(OLD, 1004, CONTROLLER)}
        retiring = world.send_command(RETIRE, RetireReplica(0, BOOT, OLD, 1004))

        if goes:
            await retiring
        else:
            with pytest.raises(
                Refused, match="no responding node has a newer incarnation of group 0"
            ):
                await retiring

        assert ("retired 1004" in world.done) is goes

    run(main())


@pytest.mark.parametrize("leads", [True, False], ids=["it leads", "it hears no leader"])
@pytest.mark.parametrize(("elsewhere", "former"), ELSEWHERE)
def test_superseded_controller_replica_stops(
    elsewhere: tuple[GroupUuid, int] | None, former: bool, leads: bool
) -> None:
    """The controller was recovered from n3 while this node was down, or while it led a majority
    that was merely partitioned. The node can find out only by asking its peers."""

    async def main() -> None:
        world = World()
        replica = Held(OLD, 1004, CONTROLLER)
        replica.is_leader = leads
        world.host.replicas = {CONTROLLER: replica}
        await asyncio.sleep(1.5)
        assert replica.stop_reason is None
        world.elsewhere = elsewhere

        await asyncio.sleep(LEADS_SECONDS if leads else ALONE_SECONDS)

        assert replica.stop_reason == (SUPERSEDED if former else None)
        assert world.done == (["pointed elsewhere"] if former else [])
        await world.service.close()

    run(main())
