"""Tests for replication factors, stored in controller records that all versions support."""

import asyncio

import pytest

from labrpc.sim.loop import run
from raft.types import GroupId, NodeId
from shardctrler.codec import decode_view
from shardctrler.commands import Abandon, Code, RegisterNode, UpdateMembers
from shardctrler.machine import rewrite_restored_rows
from shardctrler.old_settings import decode_reply_view, encode_reply_view
from shardctrler.setting_types import ReplicationFactors
from shardctrler.settings import replication_factors_in, set_replication_factors_command
from shardctrler.types import RETIRED, NodeAddresses
from shardkv.protocol.fields import GID_MAX
from tests.support.controller_machine import Controller, ok
from tests.support.controllers import ControllerWorld, group

THREE = ReplicationFactors(3)


@pytest.fixture
def controller() -> Controller:
    """Return a controller with groups 1 and 2 in configuration 1."""
    made = Controller()
    assert made.join(1, 2) == ok(1)
    return made


def wishes(controller: Controller) -> ReplicationFactors:
    return replication_factors_in(controller.machine.view.directory)


def test_replication_factors_are_initially_unset(controller: Controller) -> None:
    assert wishes(controller) == ReplicationFactors()
    assert wishes(controller).of(1) == 0


def test_replication_factor_persists_without_a_new_config(controller: Controller) -> None:
    before = controller.machine.view

    assert controller.ask(
        set_replication_factors_command(before, ReplicationFactors(3, {0: 5, 2: 1}))
    ) == ok(1)

    assert wishes(controller) == ReplicationFactors(3, {0: 5, 2: 1})
    assert [wishes(controller).of(gid) for gid in (0, 1, 2, 3)] == [5, 3, 1, 3]
    after = controller.machine.view
    assert after.config == before.config
    assert replication_factors_in(controller.restarted().view.directory) == wishes(controller)
    assert replication_factors_in(decode_reply_view(encode_reply_view(after)).directory) == wishes(
        controller
    )


def test_per_group_override_can_be_removed(controller: Controller) -> None:
    controller.ask(
        set_replication_factors_command(controller.machine.view, ReplicationFactors(3, {2: 1}))
    )

    controller.ask(set_replication_factors_command(controller.machine.view, THREE))

    assert wishes(controller) == THREE


def test_stale_command_does_not_undo_a_concurrent_change(controller: Controller) -> None:
    """The command carries the directory as it was read. A node and a member have moved since."""
    read = controller.machine.view
    moved = NodeAddresses("elsewhere:1", "elsewhere:2")
    controller.ask(RegisterNode(NodeId("s1a"), moved))
    members = group(2).members
    controller.ask(UpdateMembers(GroupId(1), 9, members))
    controller.ask(set_replication_factors_command(read, THREE))

    directory = controller.machine.view.directory
    assert directory.nodes[NodeId("s1a")] == moved
    assert directory.groups[GroupId(1)].members == members
    assert wishes(controller) == THREE, "new records must still be added"
    controller.ask(set_replication_factors_command(read, ReplicationFactors(5)))
    assert wishes(controller) == THREE, "an existing record is kept, and the caller must retry"


def test_records_look_like_abandoned_groups_to_older_releases(
    controller: Controller,
) -> None:
    """Older releases understand `RETIRED` records without members. They never contact such a group,
    and let no group join, leave or bootstrap under its GID. A user cannot enter any of these
    GIDs."""
    controller.ask(
        set_replication_factors_command(
            controller.machine.view, ReplicationFactors(3, {0: 1, GID_MAX: 1})
        )
    )

    records = decode_view(encode_reply_view(controller.machine.view)).directory.groups
    kept = {gid: record for gid, record in records.items() if gid not in (1, 2)}
    assert len(kept) == 3
    assert all(gid > GID_MAX for gid in kept)
    assert {(record.uuid, record.members) for record in kept.values()} == {(RETIRED, ())}
    gid = next(iter(kept))
    assert controller.ask(UpdateMembers(gid, 9, group(1).members)).code is Code.UNKNOWN_GROUP
    assert controller.ask(Abandon(gid, RETIRED, (), ())).code is Code.UNKNOWN_GROUP


def test_restore_clears_replication_factors(controller: Controller) -> None:
    """A restored cluster has different nodes, so the operator chooses its replication factor."""
    controller.ask(
        set_replication_factors_command(controller.machine.view, ReplicationFactors(5, {1: 1}))
    )

    rewrite_restored_rows(controller.rows, {}, {})

    assert replication_factors_in(controller.restarted().view.directory) == ReplicationFactors()


def test_client_retries_on_conflict_and_skips_redundant_writes() -> None:
    async def main() -> None:
        world = ControllerWorld(1)
        await world.start()
        client, other = world.client(), world.client()
        asked: list[ReplicationFactors] = []

        def three(before: ReplicationFactors) -> ReplicationFactors:
            asked.append(before)
            return before._replace(default=3)

        found = await asyncio.gather(
            client.set_replication_factor(three),
            other.set_replication_factor(
                lambda before: before._replace(overrides={**before.overrides, 1: 5})
            ),
        )

        assert ReplicationFactors(3, {1: 5}) in found
        view = await client.newest()
        assert replication_factors_in(view.directory) == ReplicationFactors(3, {1: 5})
        asked.clear()
        assert await client.set_replication_factor(three) == ReplicationFactors(3, {1: 5})
        assert (await client.newest(), len(asked)) == (view, 1), "nothing was written"
        await client.close()
        await other.close()

    run(main())
