"""Tests for a replica's replies to other groups, based on its node's view of its own group."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from labrpc.sim.loop import run
from raft.types import GroupUuid
from shardctrler.types import Directory, GroupRecord
from shardkv.common.routing import SlotRouting
from shardkv.common.types import DONE
from shardkv.group.server.group import GroupServer
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.kv import Frame, Get, Leader
from shardkv.protocol.migration import TakeoverReply, TakeoverRequest
from tests.support.one_node import in_virtual_time, one_node
from tests.support.stores import S0, A, Group, configures

OURS, SUCCESSOR = GroupUuid(b"a" * 16), GroupUuid(b"b" * 16)


def says(
    machine: StoreMachine, heard: GroupUuid | None, stopped: str | None = None
) -> TakeoverReply:
    """Return the takeover reply of a replica whose directory has the UUID `heard` for its group."""
    directory = Directory(1, {A: GroupRecord(heard, 1, ())} if heard is not None else {})
    view = SimpleNamespace(directory=directory)
    feed = SimpleNamespace(
        view=view if heard is not None else None, number=1, address=lambda gid, node: f"{node}:1"
    )

    async def main() -> TakeoverReply:
        core = SimpleNamespace(uses_leases=False)
        server = GroupServer(
            cast(Any, SimpleNamespace(attach=None, core=core, leader=SimpleNamespace(node="n1"))),
            cast(
                Any,
                SimpleNamespace(
                    stop_reason=stopped, notify_listeners=None, listen_to_clocks=lambda _: None
                ),
            ),
            machine,
            cast(Any, feed),
            SlotRouting(4),
        )
        return server.report_takeover(TakeoverRequest(A, S0, machine.config_number))

    return run(main())


@pytest.mark.parametrize(
    ("heard", "settled"),
    [
        pytest.param(OURS, True, id="the group as it is"),
        pytest.param(SUCCESSOR, False, id="it was recovered without this replica"),
        pytest.param(None, False, id="it has just started, and heard nothing"),
    ],
)
def test_takeover_is_confirmed_only_by_the_same_group_uuid(
    heard: GroupUuid | None, settled: bool
) -> None:
    """A recovered group may have lost the install, which makes the source's data the last copy."""
    assert says(owner(), heard).taken_over is settled


def test_a_replica_that_has_stopped_names_no_leader() -> None:
    """It would name its last known leader forever, perhaps itself, and callers would keep going
    there."""
    assert says(owner(), OURS).leader == "n1:1"
    assert says(owner(), OURS, stopped="a damaged row").leader == ""


def owner() -> StoreMachine:
    """Return the state machine of a group that owns every shard."""
    group = Group(A)
    (first,) = configures([A] * 4)
    assert group.apply(first) == DONE
    group.machine.set_uuid(OURS)
    return group.machine


@pytest.mark.parametrize(
    ("is_saturated", "gets", "leader"),
    [(True, 1, Leader("n1", "n1")), (False, 1, None), (True, 2, None)],
)
@in_virtual_time
async def test_a_saturated_leader_names_itself_in_the_reply_to_a_single_get(
    is_saturated: bool, gets: int, leader: Leader | None
) -> None:
    async with one_node(A) as node:
        assert await node.kv.get(b"key") is None
        server = node.server(A)
        server._is_saturated = lambda: is_saturated

        reply = await server.handle_frame(
            Frame(A, server.machine.config_number, (Get(b"key"),) * gets)
        )

    assert (reply.leader, reply.results) == (leader, ((None, 0),) * gets)
