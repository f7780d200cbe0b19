"""Tests that the preview of a configuration change matches its actual result."""

import asyncio

import pytest

from labrpc.transport import Address
from raft.types import GroupId, NodeId
from shardctrler.client import ControllerClient
from shardctrler.commands import Change, Join, Leave, Move, RegisterNode
from shardctrler.errors import ChangeRefused
from shardctrler.types import NodeAddresses, ShardId
from shardkv.cluster.admin.bootstrap import GroupSpec
from shardkv.cluster.admin.configuration import (
    TooFewReplicas,
    few_shards_warning,
    join_groups,
    preview_config,
    preview_join,
    remaining_groups,
    shard_moves,
)
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from tests.support.controller_machine import Controller
from tests.support.controllers import group
from tests.support.healing_cluster import run_scenario

G1, G2, G3 = GroupId(1), GroupId(2), GroupId(3)


@pytest.fixture
def controller() -> Controller:
    made = Controller()
    made.ask(Join((group(1), group(2))))
    return made


@pytest.mark.parametrize(
    "change",
    [Join((group(3),)), Leave((G1,)), Move(ShardId(0), G2), Move(ShardId(0), G1)],
    ids=["join", "leave", "move", "a move to its owner"],
)
def test_preview_matches_controller_result(controller: Controller, change: Change) -> None:
    view = controller.machine.view

    seen = preview_config(view, change)

    assert controller.machine.view == view, "a preview must change nothing"
    controller.ask(change)
    assert seen == controller.machine.config()


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (Leave((G1, G2)), "last one"),
        (Leave((G3,)), "group 3 is not in the configuration"),
        (Move(ShardId(99), G1), "shard"),
        (Join((group(1),)), "has already joined"),
    ],
)
def test_preview_rejects_what_the_controller_rejects(
    controller: Controller, change: Change, says: str
) -> None:
    with pytest.raises(ChangeRefused, match=says):
        preview_config(controller.machine.view, change)


@pytest.mark.long
@pytest.mark.parametrize("gids", [(4,), (5, 4)], ids=["one group", "two groups"])
def test_a_dry_run_predicts_a_join_after_shards_were_moved(gids: tuple[int, ...]) -> None:
    """A plain `Join` would also even out groups 1 to 3. Groups 4 and 5 leave, to join again."""

    async def scenario(cluster: SimCluster, _: AsyncStore, client: ControllerClient) -> None:
        await client.leave([GroupId(4), GroupId(5)])
        for shard in (await client.newest()).config.shards_of(G3)[1:]:
            await client.move(shard, G1)
        before = await client.newest()
        specs = [GroupSpec(gid, tuple(cluster.nodes)) for gid in gids]

        predicted = preview_config(before, preview_join(before, specs))
        transport = cluster.network.transport(Address("operator"))
        deadline = asyncio.get_running_loop().time() + 30
        await join_groups(client, transport, specs, deadline=deadline, progress=print)

        actual = (await client.newest()).config
        assert (predicted.number, predicted.shards) == (actual.number, actual.shards)
        assert {to for _, to in shard_moves(before.config, actual)} == set(gids)

    run_scenario(scenario, "preview", nodes=3, groups=5, replicas=3, nshards=15)


def test_repeating_a_completed_join_or_leave_is_a_no_op(controller: Controller) -> None:
    """A join or leave may be rerun because its command was interrupted after the change
    committed."""
    controller.ask(Leave((G2,)))
    for name in ("s1a", "s1b", "s1c"):
        controller.ask(RegisterNode(NodeId(name), NodeAddresses(name, name)))
    view = controller.machine.view

    assert preview_join(view, [GroupSpec(1, ("s1a", "s1b", "s1c"))]) == Join(())
    assert preview_config(view, Join(())) == view.config
    assert remaining_groups([2], view) == []
    assert remaining_groups([1, 2, 7], view) == [1, 7], (
        "group 7 is left for the controller to reject"
    )


def test_too_few_shards_per_group_produces_a_warning() -> None:
    assert few_shards_warning(64, 12) == ""
    assert few_shards_warning(64, 50).startswith(
        "64 shards are too few to balance 50 groups well: each group owns 1 to 2, so the largest "
        "has 1.56 times the mean."
    )
    assert "owns 4, and one more group would make the distribution uneven." in few_shards_warning(
        64, 16
    )


def test_moves_are_grouped_by_old_and_new_owner(controller: Controller) -> None:
    before = controller.machine.config()

    after = preview_config(controller.machine.view, Leave((G1,)))

    assert shard_moves(before, after) == {(G1, G2): before.shards_of(G1)}


def test_preview_supports_group_not_yet_bootstrapped(controller: Controller) -> None:
    controller.ask(RegisterNode(NodeId("s9"), NodeAddresses("s9:1", "s9:2")))
    view = controller.machine.view

    after = preview_config(view, preview_join(view, [GroupSpec(3, ("s9",))]))

    assert sorted(len(after.shards_of(gid)) for gid in (G1, G2, G3)) == [3, 3, 4]


def test_join_rejects_under_replicated_group_unless_overridden(controller: Controller) -> None:
    for name in ("s7", "s8", "s9"):
        controller.ask(RegisterNode(NodeId(name), NodeAddresses(f"{name}:1", f"{name}:2")))
    view = controller.machine.view

    with pytest.raises(TooFewReplicas, match=r"1 replica, losing that disk .* pass --few-copies"):
        preview_join(view, [GroupSpec(3, ("s9",))])
    with pytest.raises(TooFewReplicas, match="2 replicas"):
        preview_join(view, [GroupSpec(3, ("s9", "s8"))])
    assert preview_join(view, [GroupSpec(3, ("s9",))], few_copies=True).groups[0].gid == G3
