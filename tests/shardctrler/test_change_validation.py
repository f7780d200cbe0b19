"""Tests that the controller examines every item of a command, and the boundary of each rule."""

from shardctrler.commands import (
    Abandon,
    Code,
    CommandResult,
    ExpireSessions,
    ForgetNode,
    Join,
    Leave,
    Move,
    OpenSession,
    Recover,
    RestoreConfig,
    SetAccess,
    UpdateMembers,
)
from shardctrler.machine import SESSIONS_SKIPPED, dry_run
from shardctrler.types import RETIRED
from tests.support.controller_machine import NSHARDS, Controller, ok
from tests.support.controllers import group


def test_a_change_is_rejected_for_any_invalid_item():
    controller, uuid, member = Controller(), group(1).uuid, group(9).members[0]
    controller.join(1, 2, 3)
    controller.leave(3)
    before = controller.machine.view
    for change, code, *details in (
        (Join((group(4), group(5)._replace(uuid=RETIRED))), Code.UUID_DIFFERS, 5),
        (Join((group(4), group(5)._replace(uuid=group(3).uuid))), Code.UUID_DIFFERS, 5),
        (Leave((1, 9)), Code.UNKNOWN_GROUP, 9),
        (Move(0, 3), Code.UNKNOWN_GROUP, 3),
        (ForgetNode(group(3).members[-1].node), Code.NODE_IS_MEMBER, 3),
        (Recover(1, uuid, group(3).uuid, member), Code.UUID_DIFFERS, 1),
        (Abandon(9, uuid, (), ()), Code.UNKNOWN_GROUP, 9),
        (Abandon(1, uuid, ((0, 2), (2, 9)), ()), Code.UNKNOWN_GROUP, 9),
        (Abandon(1, uuid, ((0, 2), (10, 2)), ()), Code.SHARD_OUT_OF_RANGE, 10, NSHARDS - 1),
        (SetAccess(1, b"users"), Code.ACCESS_CHANGED, 0),
    ):
        assert controller.ask(change) == CommandResult(code, tuple(details)), change
        assert controller.machine.view == before, change


def test_a_change_is_rejected_unless_it_expects_exactly_the_newest_configuration():
    controller = Controller()
    controller.join(1)

    for number in (0, 2):
        assert controller.ask(Join((group(2),)), number) == CommandResult(Code.CONFIG_CHANGED, (1,))


def test_a_rejoining_group_replaces_its_members_unless_its_version_is_older():
    controller, original = Controller(), group(2, version=5)
    controller.ask(Join((group(1), original)))
    controller.leave(2)
    for version in (4, 5, 6):
        rejoining = group(2, nodes=["new"], version=version)

        record = dry_run(controller.machine.view, Join((rejoining,))).directory.groups[2]

        expected = original if version < 5 else rejoining
        assert (record.version, record.members) == (expected.version, expected.members)


def test_a_survivor_adopts_a_configuration_that_abandons_a_group():
    """Such a configuration does not name the abandoned group as its shards' previous owner."""
    survivor = Controller()
    survivor.join(1, 2)
    known = dry_run(survivor.machine.view, Abandon(1, group(1).uuid, (), ()))

    assert survivor.ask(RestoreConfig(known)) == ok(2)

    assert survivor.machine.config() == known.config
    assert survivor.machine.view.directory.groups[1].uuid == RETIRED
    assert survivor.apply_entry(OpenSession()) == ok(survivor.session + SESSIONS_SKIPPED + 1)


def test_a_full_session_table_accepts_sessions_again_once_idle_ones_expire():
    controller = Controller()
    controller.machine.sessions.sessions_max = 2
    assert controller.apply_entry(OpenSession()) == ok(2)
    assert controller.apply_entry(OpenSession()) == CommandResult(Code.SESSIONS_FULL, (2,))

    controller.apply_entry(ExpireSessions(((1, 0), (2, 0))))

    assert [controller.apply_entry(OpenSession()) for _ in range(2)] == [ok(3), ok(4)]


def test_a_repeated_membership_update_succeeds_without_a_change():
    controller, update = Controller(), UpdateMembers(1, 5, group(9).members)
    controller.join(1)
    assert controller.ask(update) == ok(1)
    before = controller.machine.view

    assert controller.ask(update) == ok(1)

    assert controller.machine.view == before


def test_a_recovered_group_accepts_a_membership_update_from_its_first_log_entry():
    controller, new = Controller(), group(9)
    controller.ask(Join((group(1, version=5),)))
    controller.ask(Recover(1, group(1).uuid, new.uuid, new.members[0]))
    assert controller.machine.view.directory.groups[1] == (new.uuid, 0, new.members[:1])

    controller.ask(UpdateMembers(1, 1, new.members))

    assert controller.machine.view.members(1) == new.members
