"""Tests that recovery never modifies the wrong group when two groups share a GID."""

import asyncio
from collections.abc import Callable
from itertools import product
from random import Random
from typing import Any, cast

import pytest

from labrpc.errors import Refused, Unreachable
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.types import GroupId
from shardctrler.commands import Join
from shardkv.cluster.recovery.abandon_group import AbandonProcedure
from shardkv.cluster.recovery.assessment import Assessment, RecoveryRefused, choose_survivor
from shardkv.cluster.recovery.recover_group import RecoveryProcedure
from shardkv.cluster.recovery.survivors import Survivors
from shardkv.protocol import admin
from shardkv.protocol.recovery import (
    RECREATE_GROUP,
    SHARD_STATES,
    SUPERSEDED,
    SURVIVOR,
    ShardStates,
    SurvivingReplica,
    Voter,
)
from shardkv.protocol.views import VIEW, Page, encode_page
from tests.support.controller_machine import Controller
from tests.support.controllers import group

OLD, NEW = b"o" * 16, b"n" * 16


def left(node: str, uuid: bytes, replica: int, *, leads: bool = False) -> SurvivingReplica:
    voters = tuple(Voter(at, f"n{at}") for at in (1, 2, 3)) if uuid == OLD else (Voter(1003, "n3"),)
    return SurvivingReplica(
        node, 7, 0, uuid, replica, 2, 9, 2, 9, 9, int(leads), "", "", voters, ()
    )


class Nodes:
    """Nodes that report their controller replica, whose state is at configuration 1, and that they
    know of configuration `newest`. Any other request is recorded and rejected."""

    def __init__(self, *held: SurvivingReplica, newest: int = 1) -> None:
        self.sent: list[str] = []
        self._held = {one.node: one for one in held}
        self._newest = newest

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        if method == SURVIVOR:
            if to not in self._held:
                raise Unreachable("it does not run")
            return admin.encode(self._held[to])
        if method == SHARD_STATES:
            return admin.encode(ShardStates(to, 0, self._held[to].uuid, 1, ()))
        if method == VIEW and body:
            return encode_page(Page(self._newest, None))
        self.sent.append(method)
        raise Refused("UNAVAILABLE", "not here")


def test_one_superseded_replica_marks_its_whole_incarnation() -> None:
    """A restarted replica has not learned it yet, and an offline one never reports it."""
    silenced = left("n1", OLD, 1)._replace(stopped=SUPERSEDED)
    other = left("n2", OLD, 2)

    async def planned(nodes: Nodes, *directories: SurvivingReplica) -> Assessment:
        places = {one.node: one.node for one in (silenced, other)}
        recoverer = RecoveryProcedure(cast(Any, nodes), places, Random(1), print)
        return await recoverer.plan(0, None, directories)

    for found in (run(planned(Nodes(silenced, other))), run(planned(Nodes(silenced), other))):
        assert found.former and not found.safe
        with pytest.raises(RecoveryRefused, match="predates an earlier recovery"):
            choose_survivor(found)


def test_the_plan_counts_each_node_once_and_prefers_the_current_incarnation() -> None:
    """Each node is running, has its directory read, both or neither."""
    controller = Controller()
    controller.ask(Join((group(1),)))
    record = controller.machine.view.directory.groups[GroupId(1)]
    old = left("n1", OLD, 1)._replace(gid=1, last_index=99)
    current = left("n3", record.uuid, 1003)._replace(gid=1)
    other_group = left("n2", OLD, 2)._replace(gid=2, boot=0)

    async def main() -> None:
        for running, read in product([(), (old,), (current,), (old, current)], repeat=2):
            survivors = Survivors(cast(Any, Nodes(*running)), {"n1": "n1", "n3": "n3"})
            directories = [one._replace(boot=0) for one in read]

            found = await survivors.plan(1, record, [*directories, other_group])

            by_node = {one.node: (one,) for one in (*directories, *running)}
            assert found.survivors == by_node.get("n3", by_node.get("n1", ())), (running, read)

    run(main())


@pytest.mark.parametrize(
    "step",
    [
        pytest.param(
            lambda recoverer: recoverer.add_voters(0, ("n1", "n2", "n3"), deadline=0.0),
            id="it grows",
        ),
        pytest.param(
            lambda recoverer: recoverer.resume_controller_recovery(None), id="it is taught"
        ),
    ],
)
def test_recovery_is_refused_while_two_incarnations_lead(
    step: Callable[[RecoveryProcedure], Any],
) -> None:
    """n1 and n2 are lost, and the controller is recovered from n3. They then return, and n1 leads
    the old incarnation. If the operator now grows the new one onto all three nodes, it is ambiguous
    which replicas should be deleted."""
    nodes = Nodes(
        left("n1", OLD, 1, leads=True), left("n2", OLD, 2), left("n3", NEW, 1004, leads=True)
    )

    async def main() -> None:
        names = {name: name for name in ("n1", "n2", "n3")}
        recoverer = RecoveryProcedure(cast(Any, nodes), names, Random(1), lambda _: None)
        with pytest.raises(
            RecoveryRefused, match=r"n1 .* and n3 .* lead two different incarnations of group 0"
        ):
            async with asyncio.timeout(60):
                await step(recoverer)

    run(main())
    assert nodes.sent == []


@pytest.mark.parametrize(
    ("newest", "error", "sent"),
    [
        pytest.param(
            3, "has configuration 2, 3, .* nothing was changed", [], id="some are nowhere"
        ),
        pytest.param(1, "not here", [RECREATE_GROUP], id="it has missed none"),
    ],
)
def test_controller_recovery_requires_its_missed_history(
    newest: int, error: str, sent: list[str]
) -> None:
    """Once recovered, the controller would assign the missed configuration numbers to new
    changes."""
    nodes = Nodes(left("n1", OLD, 1), newest=newest)

    async def main() -> None:
        recoverer = RecoveryProcedure(cast(Any, nodes), {"n1": "n1"}, Random(1), lambda _: None)
        with pytest.raises((RecoveryRefused, Refused), match=error):
            await recoverer.apply(cast(Any, None), 0, deadline=60.0)

    run(main())
    assert nodes.sent == sent


def test_last_group_cannot_be_abandoned() -> None:
    """Its shards would have no new owner, so the controller would reject the change."""
    controller = Controller()
    controller.ask(Join((group(1),)))

    async def main() -> None:
        abandoner = AbandonProcedure(cast(Any, Nodes()), {"n1": "n1"}, lambda _: None)
        with pytest.raises(RecoveryRefused, match=r"the last one, .* add another group first"):
            await abandoner.plan_abandon(
                cast(Any, None), controller.machine.view, 1, although_held=False
            )

    run(main())


def test_abandon_is_refused_while_a_stopped_replica_exists() -> None:
    """The replica may run again after a node restart. Only if it does not may the operator abandon
    it."""
    controller = Controller()
    controller.ask(Join((group(1), group(2))))
    view = controller.machine.view
    uuid = view.directory.groups[GroupId(1)].uuid
    stopped = left("n1", uuid, 1)._replace(gid=1, stopped="KeyError: 7")

    async def main() -> None:
        abandoner = AbandonProcedure(cast(Any, Nodes(stopped)), {"n1": "n1"}, lambda _: None)
        with pytest.raises(RecoveryRefused, match=r"n1 still has group 1 .* KeyError: 7\. Restart"):
            await abandoner.plan_abandon(cast(Any, None), view, 1, although_held=False)

    run(main())
