"""Tests for recover and abandon, the only commands that change which group a GID refers to.

Both are compare-and-set operations that create a numbered configuration in the history.
"""

from dataclasses import replace

import pytest

from raft.disk.overlay import Overlay
from raft.types import GroupId, GroupUuid, NodeId
from shardctrler.codec import decode_config, encode_config
from shardctrler.commands import (
    NO_UUID,
    Abandon,
    Change,
    Code,
    CommandResult,
    Join,
    JoiningGroup,
    Leave,
    Move,
    OpenSession,
    Recover,
    RegisterNode,
    Request,
    RestoreConfig,
    UpdateMembers,
    decode_command,
    encode_command,
)
from shardctrler.machine import SESSIONS_SKIPPED, rewrite_restored_rows
from shardctrler.types import (
    NO_GROUP,
    RETIRED,
    Directory,
    GroupInfo,
    GroupMember,
    GroupRecord,
    NodeAddresses,
    ShardId,
    View,
)
from tests.support.controller_machine import Controller, ok
from tests.support.controllers import group

G1, G2, G3 = (GroupId(gid) for gid in (1, 2, 3))
NEW = GroupUuid(b"n" * 16)
HERE = GroupMember(NodeId("s1b"), "s1b")


def uuid(gid: int) -> GroupUuid:
    return group(gid).uuid


@pytest.fixture
def controller() -> Controller:
    """Return a controller with groups 1 and 2 in configuration 1."""
    made = Controller()
    assert made.ask(Join((group(1), group(2)))) == ok(1)
    return made


def recover(gid: int = 1, expected: GroupUuid | None = None, new: GroupUuid = NEW) -> Recover:
    return Recover(GroupId(gid), expected or uuid(gid), new, HERE)


def abandon(gid: int = 1, **kept: int) -> Abandon:
    pairs = tuple((ShardId(int(name[1:])), GroupId(held)) for name, held in kept.items())
    return Abandon(GroupId(gid), uuid(gid), pairs, ())


def test_a_recovered_group_keeps_its_shards_under_another_uuid(controller: Controller) -> None:
    before = controller.machine.config()

    assert controller.ask(recover()) == ok(2)

    after = controller.machine.config()
    assert after.shards == before.shards == after.previous
    assert (after.groups[G1].uuid, after.groups[G1].members) == (NEW, (HERE,))
    assert controller.machine.config(1) == before, "history never changes (S6)"
    assert controller.ask(recover()) == ok(2), "a repeated request must succeed"
    assert decode_config(encode_config(after)) == after


def test_of_two_recoveries_the_second_is_refused(controller: Controller) -> None:
    assert controller.ask(recover()) == ok(2)

    assert controller.ask(recover(new=GroupUuid(b"o" * 16))) == CommandResult(
        Code.UUID_CHANGED, (1,)
    )
    assert controller.ask(recover(expected=NEW, new=uuid(2))) == CommandResult(
        Code.UUID_DIFFERS, (1,)
    )
    assert controller.ask(recover(expected=NEW, new=RETIRED)) == CommandResult(
        Code.UUID_DIFFERS, (1,)
    )
    assert controller.ask(recover(7)) == CommandResult(Code.UNKNOWN_GROUP, (7,))
    assert controller.machine.config().number == 2


def test_member_updates_from_the_old_uuid_are_rejected(controller: Controller) -> None:
    """This holds however long the lost log was. Updates under the new UUID count from the start."""
    late = UpdateMembers(G1, 10**6, (HERE,), uuid(1))
    assert controller.ask(late).code is Code.OK
    controller.ask(recover())

    assert controller.ask(late._replace(version=10**7)) == CommandResult(Code.UUID_DIFFERS, (1,))
    grown = UpdateMembers(G1, 5, (HERE, GroupMember(NodeId("s9"), "s9")), NEW)
    assert controller.ask(grown).code is Code.OK
    assert len(controller.machine.view.directory.members(G1)) == 2


def test_abandoned_groups_shards_are_marked_lost_and_reassigned(controller: Controller) -> None:
    before = controller.machine.config()
    owned, others = before.shards_of(G1), before.shards_of(G2)

    assert controller.ask(abandon()) == ok(2)

    after = controller.machine.config()
    assert (after.abandoned, after.lost) == ((G1,), owned)
    assert set(after.shards) == {G2}
    assert all(after.previous[shard] == NO_GROUP for shard in owned), "a lost shard has no source"
    assert all(after.previous[shard] == G2 for shard in others)
    assert not after.departed
    assert decode_config(encode_config(after)) == after
    assert controller.ask(Join((group(1),))) == CommandResult(Code.UUID_DIFFERS, (1,))
    assert controller.ask(abandon()) == CommandResult(Code.UNKNOWN_GROUP, (1,))
    assert controller.ask(recover()) == CommandResult(Code.UNKNOWN_GROUP, (1,))
    assert controller.ask(Join((group(3),))) == ok(3)
    later = controller.machine.config()
    assert (later.abandoned, later.lost) == ((), ()), "only one configuration must report the loss"


def test_abandoned_gid_cannot_be_rejoined_or_updated(controller: Controller) -> None:
    """This also holds for requests with the placeholder UUID `RETIRED`, or without a UUID."""
    controller.ask(abandon())
    before = controller.machine.view

    nobody = JoiningGroup(G1, RETIRED, (HERE,))
    assert controller.ask(Join((nobody,))) == CommandResult(Code.UUID_DIFFERS, (1,))
    assert controller.ask(Join((nobody._replace(gid=G3),))) == CommandResult(
        Code.UUID_DIFFERS, (3,)
    )
    for named in (NO_UUID, RETIRED, uuid(1)):
        late = UpdateMembers(G1, 10**6, (HERE,), named)
        assert controller.ask(late) == CommandResult(Code.UNKNOWN_GROUP, (1,))

    assert controller.machine.view == before


def test_abandon_keeps_a_shard_that_a_live_group_still_holds(controller: Controller) -> None:
    kept = controller.machine.config().shards_of(G1)[0]

    assert controller.ask(abandon(**{f"s{kept}": 2})) == ok(2)

    after = controller.machine.config()
    assert kept not in after.lost
    assert (after.shards[kept], after.previous[kept]) == (G2, G2)


def test_group_that_already_left_can_be_abandoned(controller: Controller) -> None:
    """Its shards were still migrating away from it."""
    controller.ask(Leave((G1,)))

    awaited = (ShardId(3), ShardId(1))
    assert controller.ask(Abandon(G1, uuid(1), (), awaited)) == ok(3)

    after = controller.machine.config()
    assert (after.abandoned, after.lost) == ((G1,), (1, 3))
    assert set(after.shards) == set(after.previous) == {G2}


REFUSED = [
    pytest.param(
        Abandon(G1, NEW, (), ()), CommandResult(Code.UUID_CHANGED, (1,)), id="means another by now"
    ),
    pytest.param(
        Abandon(G1, uuid(1), ((ShardId(0), G3),), ()),
        CommandResult(Code.UNKNOWN_GROUP, (3,)),
        id="kept by nobody",
    ),
    pytest.param(
        Abandon(G1, uuid(1), ((ShardId(0), G1),), ()),
        CommandResult(Code.UNKNOWN_GROUP, (1,)),
        id="kept by itself",
    ),
    pytest.param(
        Abandon(G1, uuid(1), (), (ShardId(10),)),
        CommandResult(Code.SHARD_OUT_OF_RANGE, (10, 9)),
        id="no such shard",
    ),
]


@pytest.mark.parametrize(("change", "answer"), REFUSED)
def test_rejected_recovery_command_changes_nothing(
    controller: Controller, change: Change, answer: CommandResult
) -> None:
    before = controller.machine.view

    assert controller.ask(change) == answer

    assert controller.machine.view == before


def test_last_group_cannot_be_abandoned(controller: Controller) -> None:
    """Its shards would have no owner, so another group must join first."""
    controller.ask(abandon())

    last = Abandon(G2, uuid(2), (), ())
    assert controller.ask(last) == CommandResult(Code.LAST_GROUP, (2,))


def test_recovery_commands_round_trip(controller: Controller) -> None:

    for change in (
        recover(),
        Abandon(G1, uuid(1), ((ShardId(1), G2),), (ShardId(2),)),
        UpdateMembers(G1, 3, (HERE,)),
        UpdateMembers(G1, 3, (HERE,), NEW),
    ):
        request = Request(1, 2, 1, change)
        assert decode_command(encode_command(request)) == request


# Recovery after the controller itself loses its quorum


def behind(*lost: Change) -> tuple[Controller, Controller]:
    """Return the controller with the entries that were later lost, and a survivor without them."""
    was, survivor = Controller(), Controller()
    for controller in (was, survivor):
        assert controller.ask(Join((group(1), group(2)))) == ok(1)
    for change in lost:
        assert was.ask(change).code is Code.OK
    return was, survivor


def test_survivor_adopts_missing_configs_one_by_one() -> None:
    was, survivor = behind(
        Move(ShardId(0), G2), Join((group(3),)), RegisterNode(NodeId("n9"), NodeAddresses("a", "b"))
    )
    known = was.machine.view
    assert known.config.number == 3 and survivor.machine.view.config.number == 1

    for number in (2, 3):
        page = RestoreConfig(View(was.machine.config(number), known.directory))
        assert survivor.ask(page) == ok(number)
        assert survivor.ask(page) == ok(number), "a repeated request must succeed"

    now = survivor.machine.view
    assert now.config == known.config
    assert survivor.machine.config(2) == was.machine.config(2)
    assert (now.directory.groups, now.directory.nodes) == (
        known.directory.groups,
        known.directory.nodes,
    )
    assert now.directory.version > known.directory.version + 1000, (
        "some nodes may have seen later versions"
    )
    assert survivor.ask(Leave((G3,))) == ok(4)
    assert survivor.restarted().view == survivor.machine.view


def test_survivor_adopts_the_directory_even_with_current_configs() -> None:
    """Nodes ignore any directory version older than the last one that they have seen."""
    was, survivor = behind(RegisterNode(NodeId("n9"), NodeAddresses("a", "b")))
    known = was.machine.view

    assert survivor.ask(RestoreConfig(known)) == ok(1)

    assert survivor.machine.view.directory.nodes == known.directory.nodes
    assert survivor.machine.view.directory.version > known.directory.version


def test_adopt_keeps_nodes_known_only_to_the_survivor() -> None:
    """The survivor has an entry that the lost majority never saw, and that is now committed."""
    was, survivor = behind()
    own = RegisterNode(NodeId("n8"), NodeAddresses("c", "d"))
    assert survivor.ask(own).code is Code.OK

    assert survivor.ask(RestoreConfig(was.machine.view)) == ok(1)

    assert NodeId("n8") in survivor.machine.view.directory.nodes


def test_session_ids_are_not_reused_after_adopt() -> None:
    was, survivor = behind()
    given = was.apply_entry(OpenSession()).details[0]

    assert survivor.ask(RestoreConfig(was.machine.view)) == ok(1)

    assert survivor.apply_entry(OpenSession()).details[0] > given + 1000


def test_a_configuration_of_another_history_is_refused() -> None:
    was, survivor = behind(Move(ShardId(0), G2), Move(ShardId(0), G1), Move(ShardId(2), G2))
    directory = was.machine.view.directory

    def adopt(number: int) -> CommandResult:
        return survivor.ask(RestoreConfig(View(was.machine.config(number), directory)))

    assert adopt(3) == CommandResult(Code.CONFIG_CHANGED, (1,)), (
        "the previous configuration is missing"
    )
    assert adopt(2) == ok(2)
    assert survivor.ask(Move(ShardId(4), G2)) == ok(3)
    assert adopt(3) == CommandResult(Code.HISTORY_DIFFERS, (3,)), "that number was reused"
    before = survivor.machine.view
    assert adopt(4) == CommandResult(Code.HISTORY_DIFFERS, (4,)), "it follows a different history"
    assert survivor.machine.view == before


def test_adopt_keeps_groups_missing_from_the_newer_directory() -> None:
    """A GID is never reused, so keep the groups that the survivor knows or the configuration
    names."""
    was, survivor = behind(Join((group(3),)))
    assert survivor.ask(UpdateMembers(G2, 7, (HERE,))).code is Code.OK
    mine = survivor.machine.view.directory
    bare = Directory(mine.version + 5, {G1: mine.groups[G1]}, mine.nodes)

    assert survivor.ask(RestoreConfig(View(was.machine.config(2), bare))) == ok(2)

    groups = survivor.machine.view.directory.groups
    assert (groups[G1], groups[G2]) == (mine.groups[G1], GroupRecord(uuid(2), 7, (HERE,)))
    info = was.machine.config(2).groups[G3]
    assert groups[G3] == GroupRecord(info.uuid, 0, info.members), (
        "the group has no membership version yet"
    )


def test_adopting_a_config_with_another_shard_count_is_rejected() -> None:
    was, survivor = behind()
    newest, directory = was.machine.view
    fewer = replace(newest, shards=newest.shards[:-1], previous=newest.previous[:-1])

    assert survivor.ask(RestoreConfig(View(fewer, directory))) == CommandResult(Code.BAD_COMMAND)


def test_adopt_command_round_trips() -> None:
    was, _ = behind(Join((group(3),)), Leave((G3,)))
    request = Request(1, 2, 2, RestoreConfig(was.machine.view))

    assert decode_command(encode_command(request)) == request


# Restoring from a backup


def test_restored_controller_has_new_groups_and_keeps_its_history(
    controller: Controller,
) -> None:
    old, new = NodeId("old"), NodeId("new")
    controller.ask(RegisterNode(old, NodeAddresses("a:1", "a:2")))
    controller.ask(Leave((G2,)))
    before = controller.machine.view
    history = [controller.machine.config(n).shards for n in range(before.config.number + 1)]
    new_group, here = GroupInfo(NEW, (HERE,)), {new: NodeAddresses("b:1", "b:2")}

    overlay = Overlay(controller.rows)
    newest = rewrite_restored_rows(overlay, {G1: new_group}, here)
    controller.rows.write(overlay.writes())
    controller.machine = controller.restarted()

    view = controller.machine.view
    assert (newest, view.config.number) == (view.config, before.config.number + 1)
    assert view.config.shards == history[-1], "the restore must not move shards"
    assert view.directory.version > before.directory.version, "watchers must be notified"
    assert dict(view.directory.nodes) == here
    assert dict(view.config.groups) == {G1: new_group}
    assert [controller.machine.config(n).shards for n in range(len(history))] == history
    assert view.directory.groups[G1] == GroupRecord(NEW, 0, (HERE,))
    gone = view.directory.groups[G2]
    assert (gone.uuid, gone.members) == (RETIRED, ()), "a group that had left must be retired"
    assert controller.ask(Join((group(2),))).code is Code.UUID_DIFFERS
    assert controller.apply_entry(OpenSession()) == ok(controller.session + SESSIONS_SKIPPED + 1)
    forgotten = Request(controller.session + 1, 1, 1, Leave((G1,)))
    assert controller.apply_entry(forgotten) == CommandResult(Code.SESSION_EXPIRED)
