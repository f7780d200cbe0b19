"""Tests for the controller's state machine: changes, rejections and the immutable history."""

from collections import Counter
from collections.abc import Callable

import msgpack
import pytest

from raft.errors import StopReplica
from raft.types import GroupId, Index, NodeId
from shardctrler.codec import BadConfig, decode_config, decode_view, encode_config, encode_view
from shardctrler.commands import (
    Change,
    CloseSession,
    Code,
    Command,
    CommandResult,
    ExpireSessions,
    ForgetNode,
    Join,
    Leave,
    Move,
    OpenSession,
    RegisterNode,
    Request,
    RestoreConfig,
    SetAccess,
    UpdateMembers,
    decode_command,
    decode_result,
    encode_command,
    encode_result,
)
from shardctrler.machine import VERSIONS_SKIPPED, ControllerMachine
from shardctrler.types import (
    Access,
    ConfigNumber,
    Directory,
    GroupMember,
    NodeAddresses,
    ShardId,
    first_config,
)
from tests.support.controller_machine import NSHARDS, Controller, ok
from tests.support.controllers import group


@pytest.fixture
def controller() -> Controller:
    return Controller()


def test_configuration_0_has_no_groups_and_every_shard_unowned(controller: Controller) -> None:
    config = controller.machine.config()

    assert config == first_config(NSHARDS)
    assert (config.number, config.shards, dict(config.groups)) == (0, (0,) * NSHARDS, {})


def test_each_change_makes_exactly_one_configuration(controller: Controller) -> None:
    assert controller.join(1) == ok(1)
    assert controller.join(2, 3) == ok(2)
    assert controller.leave(1, 3) == ok(3)
    assert controller.move(0, 2) == ok(3), "a move to the current owner succeeds without a change"
    assert controller.join(1) == ok(4)
    other = 3 - controller.shards[0]
    assert controller.move(0, other) == ok(5)

    assert controller.shards[0] == other
    assert Counter(controller.shards) in (Counter({1: 6, 2: 4}), Counter({1: 4, 2: 6}))


def test_join_rebalances_after_manual_moves(controller: Controller) -> None:
    controller.join(1, 2)
    for shard in range(NSHARDS):
        controller.move(shard, 1)
    assert Counter(controller.shards) == {1: 10}

    controller.join(3)

    assert sorted(Counter(controller.shards).values()) == [3, 3, 4]


def test_history_never_changes(controller: Controller) -> None:
    """Invariant S6: every reader always sees the same configuration, even after a restart."""
    pages = [controller.machine.config()]
    steps: list[Callable[[], CommandResult]] = [
        lambda: controller.join(1),
        lambda: controller.join(2, 3),
        lambda: controller.move(4, 3),
        lambda: controller.leave(2),
        lambda: controller.join(2),
    ]
    for step in steps:
        before = dict(controller.rows.map)
        step()
        pages.append(controller.machine.config())
        written = {key for key in before if key[:1] == b"c"}
        assert all(controller.rows.map[key] == before[key] for key in written)

    for machine in (controller.machine, controller.restarted()):
        assert [machine.config(number) for number in range(len(pages))] == pages
    assert [page.number for page in pages] == list(range(6))


@pytest.mark.parametrize("number", [None, -1, 2, 3, 2**63 - 1])
def test_query_answers_the_newest_for_none_minus_one_and_beyond(
    controller: Controller, number: int | None
) -> None:
    controller.join(1)
    controller.join(2)

    assert controller.machine.config(number).number == 2


def test_config_records_the_previous_owner_of_each_shard(controller: Controller) -> None:
    """An unassigned shard is parked: it stays where it is. Its previous owner is the last real
    group that owned it, which can still be looked up after it has left."""
    labs = Controller(last_may_leave=True)
    labs.join(1)
    labs.join(2)
    second = labs.machine.config()
    assert second.previous == (1,) * NSHARDS

    labs.leave(1, 2)
    parked = labs.machine.config()
    assert parked.shards == (0,) * NSHARDS
    assert parked.previous == second.shards
    assert list(parked.departed) == [1, 2]

    labs.join(3)
    third = labs.machine.config()
    assert third.shards == (3,) * NSHARDS
    assert third.previous == second.shards, "group 0 never holds any data"
    departed = third.group(GroupId(1))
    assert departed is not None and departed.members == group(1).members

    labs.join(4)
    assert set(labs.machine.config().previous) == {3}
    assert labs.machine.config().group(GroupId(1)) is None, "no shard migrates from it any more"


REFUSED: list[tuple[str, Change, CommandResult]] = [
    (
        "gid 0",
        Join((group(7)._replace(gid=GroupId(0)),)),
        CommandResult(Code.GROUP_ID_OUT_OF_RANGE, (0,)),
    ),
    (
        "gid -1",
        Join((group(7)._replace(gid=GroupId(-1)),)),
        CommandResult(Code.GROUP_ID_OUT_OF_RANGE, (-1,)),
    ),
    ("a group that takes part", Join((group(1),)), CommandResult(Code.ALREADY_JOINED, (1,))),
    (
        "one new group and one old",
        Join((group(9), group(1))),
        CommandResult(Code.ALREADY_JOINED, (1,)),
    ),
    ("no group", Join(()), CommandResult(Code.INVALID_GROUP_LIST)),
    ("a group twice", Join((group(7), group(7))), CommandResult(Code.INVALID_GROUP_LIST)),
    ("no members", Join((group(7)._replace(members=()),)), CommandResult(Code.NO_MEMBERS, (7,))),
    (
        "another group under a gid that left",
        Join((group(3)._replace(uuid=group(8).uuid),)),
        CommandResult(Code.UUID_DIFFERS, (3,)),
    ),
    (
        "one group under two gids",
        Join((group(7)._replace(uuid=group(1).uuid),)),
        CommandResult(Code.UUID_DIFFERS, (7,)),
    ),
    (
        "one new group under two gids",
        Join((group(7), group(8)._replace(uuid=group(7).uuid))),
        CommandResult(Code.UUID_DIFFERS, (8,)),
    ),
    (
        "more than 4 groups",
        Join((group(7), group(8), group(9))),
        CommandResult(Code.TOO_MANY_GROUPS, (4,)),
    ),
    ("leave of nobody", Leave(()), CommandResult(Code.INVALID_GROUP_LIST)),
    ("leave twice", Leave((GroupId(1), GroupId(1))), CommandResult(Code.INVALID_GROUP_LIST)),
    ("leave of a stranger", Leave((GroupId(9),)), CommandResult(Code.UNKNOWN_GROUP, (9,))),
    ("leave of one that left", Leave((GroupId(3),)), CommandResult(Code.UNKNOWN_GROUP, (3,))),
    ("leave of gid 0", Leave((GroupId(0),)), CommandResult(Code.UNKNOWN_GROUP, (0,))),
    ("leave of everybody", Leave((GroupId(1), GroupId(2))), CommandResult(Code.LAST_GROUP, (2,))),
    ("shard -1", Move(ShardId(-1), GroupId(1)), CommandResult(Code.SHARD_OUT_OF_RANGE, (-1, 9))),
    ("shard N", Move(ShardId(10), GroupId(1)), CommandResult(Code.SHARD_OUT_OF_RANGE, (10, 9))),
    ("move to a stranger", Move(ShardId(0), GroupId(9)), CommandResult(Code.UNKNOWN_GROUP, (9,))),
    ("move to nobody", Move(ShardId(0), GroupId(0)), CommandResult(Code.UNKNOWN_GROUP, (0,))),
    (
        "members of a stranger",
        UpdateMembers(GroupId(9), 5, group(9).members),
        CommandResult(Code.UNKNOWN_GROUP, (9,)),
    ),
    ("no members any more", UpdateMembers(GroupId(1), 5, ()), CommandResult(Code.NO_MEMBERS, (1,))),
    (
        "members of before",
        UpdateMembers(GroupId(2), 3, group(7).members),
        CommandResult(Code.OLD_MEMBERSHIP, (2, 4)),
    ),
    (
        "other members under the same version",
        UpdateMembers(GroupId(2), 4, group(7).members),
        CommandResult(Code.OLD_MEMBERSHIP, (2, 4)),
    ),
]


@pytest.mark.parametrize(
    ("change", "answer"), [pytest.param(*case[1:], id=case[0]) for case in REFUSED]
)
def test_rejected_change_modifies_only_the_session(change: Change, answer: CommandResult) -> None:
    """Only the session row that records the result is written."""
    controller = Controller(groups_max=4)
    controller.join(1, 2, 3)
    controller.leave(3)
    controller.ask(UpdateMembers(GroupId(2), 4, group(2).members))
    view = controller.machine.view
    before = {key: row for key, row in controller.rows.map.items() if key[:1] != b"s"}

    assert controller.ask(change) == answer

    assert controller.machine.view == view
    assert {key: row for key, row in controller.rows.map.items() if key[:1] != b"s"} == before


def test_the_labs_let_the_last_group_leave() -> None:
    labs = Controller(last_may_leave=True)
    labs.join(1)

    assert labs.leave(1) == ok(2)

    assert labs.shards == (0,) * NSHARDS


def test_at_most_64_groups_take_part(controller: Controller) -> None:
    for number in range(1, 65):
        controller.join(number)

    assert controller.join(65) == CommandResult(Code.TOO_MANY_GROUPS, (64,))
    assert Counter(Counter(controller.shards).values()) == {1: NSHARDS}


def test_second_change_with_the_same_expected_config_is_rejected(
    controller: Controller,
) -> None:
    """Safeguard F31: changes are a compare-and-set on the configuration number."""
    controller.join(1)

    assert controller.ask(Join((group(2),)), expect=1) == ok(2)
    assert controller.ask(Join((group(3),)), expect=1) == CommandResult(Code.CONFIG_CHANGED, (2,))
    assert list(controller.machine.config().groups) == [1, 2]


def test_retried_change_is_deduplicated(controller: Controller) -> None:
    request = Request(controller.session, 1, 1, Join((group(1),)))
    assert controller.apply_entry(request) == ok(1)
    controller.seq = 1
    controller.leave(1)
    controller.join(2)

    assert controller.apply_entry(request) == CommandResult(Code.SEQUENCE_STALE)
    again = Request(controller.session, controller.seq, controller.seq, Join((group(2),)))
    assert controller.apply_entry(again) == ok(2)
    assert controller.machine.config().number == 2


def test_retry_of_a_rejected_change_is_rejected_again(controller: Controller) -> None:
    """Scorecard H06: a retry gets the original result, even if it would now succeed."""
    refused = Request(controller.session, 1, 1, Move(ShardId(0), GroupId(2)))
    assert controller.apply_entry(refused) == CommandResult(Code.UNKNOWN_GROUP, (2,))
    other = controller.apply_entry(OpenSession()).details[0]
    controller.apply_entry(Request(other, 1, 1, Join((group(1), group(2)))))

    assert controller.apply_entry(refused) == CommandResult(Code.UNKNOWN_GROUP, (2,))


def test_session_rejects_reused_out_of_window_and_expired_requests(controller: Controller) -> None:
    session, change = controller.session, Join((group(1),))
    controller.apply_entry(Request(session, 1, 1, change))

    def answer(session: int, seq: int, change: Change) -> CommandResult:
        return controller.apply_entry(Request(session, seq, 1, change))

    assert answer(session, 1, Join((group(2),))) == CommandResult(Code.SEQUENCE_REUSED)
    assert answer(session, 65, change) == CommandResult(Code.SEQUENCE_OVER_WINDOW, (64,))
    assert answer(session + 1, 1, change) == CommandResult(Code.SESSION_EXPIRED)
    assert controller.machine.config().number == 1


def test_retry_with_another_expected_config_is_sequence_reuse(
    controller: Controller,
) -> None:
    change = Join((group(1),))
    controller.apply_entry(Request(controller.session, 1, 1, change))

    answer = controller.apply_entry(Request(controller.session, 1, 1, change, ConfigNumber(0)))

    assert answer == CommandResult(Code.SEQUENCE_REUSED)


def test_commands_of_one_entry_see_each_other(controller: Controller) -> None:
    """Scorecard H07."""
    session = controller.session
    answer = controller.apply_entry(
        Request(session, 1, 1, Join((group(1),))),
        Request(session, 2, 1, Join((group(2),)), ConfigNumber(1)),
        Request(session, 3, 1, Join((group(2),)), ConfigNumber(2)),
    )

    assert answer == CommandResult(Code.ALREADY_JOINED, (2,))
    assert controller.machine.config().number == 2
    assert controller.restarted().config(1).groups.keys() == {1}


def test_idle_and_closed_sessions_end(controller: Controller) -> None:
    controller.join(1)
    idle = controller.apply_entry(OpenSession()).details[0]
    seen = controller.machine.session_activity()
    assert seen == {controller.session: 1, idle: 0}
    controller.join(2)

    controller.apply_entry(ExpireSessions(tuple(seen.items())))
    assert controller.machine.session_activity() == {controller.session: 2}

    controller.apply_entry(CloseSession(controller.session))
    assert controller.machine.session_activity() == {}
    assert controller.join(3) == CommandResult(Code.SESSION_EXPIRED)


def test_the_directory_follows_members_and_nodes_without_a_new_configuration(
    controller: Controller,
) -> None:
    controller.join(1)
    config = controller.machine.config()
    moved = (GroupMember(NodeId("s9"), "s9:1"), *group(1).members[1:])

    assert controller.ask(UpdateMembers(GroupId(1), 1, moved)) == ok(1)
    addresses = NodeAddresses("s9:2", "s9:3")
    assert controller.ask(RegisterNode(NodeId("s9"), addresses)) == ok(1)

    directory = controller.machine.view.directory
    assert directory.version == 3
    assert directory.members(GroupId(1)) == (GroupMember(NodeId("s9"), "s9:2"), *moved[1:])
    assert directory.members(GroupId(2)) == ()
    assert controller.machine.config() == config, "an existing configuration must never change"
    controller.join(2)
    now = controller.machine.config().groups[GroupId(1)].members
    assert now == directory.members(GroupId(1)), "the next configuration must have the new members"


def test_retry_can_raise_the_session_floor(controller: Controller) -> None:
    one, two = (Join((group(number),)) for number in (1, 2))
    for seq, change in ((1, one), (2, two)):
        assert controller.apply_entry(Request(controller.session, seq, 1, change)) == ok(seq)

    assert controller.apply_entry(Request(controller.session, 2, 2, two)) == ok(2)

    again = controller.apply_entry(Request(controller.session, 1, 1, one))
    assert again == CommandResult(Code.SEQUENCE_STALE)


def test_snapshot_install_replaces_cached_sessions() -> None:
    """The cached sessions were read from rows that the snapshot has replaced."""
    behind, ahead = Controller(), Controller()
    for controller in (behind, ahead):
        assert controller.join(1) == ok(1)
    assert ahead.join(2) == ok(2)

    behind.rows.write(list(ahead.rows.range(b"", b"\xff")))
    behind.machine.reload(behind.rows)

    assert behind.join(2) == ok(2), "the retry must be answered from the snapshot's session"
    assert behind.machine.view == ahead.machine.view


def test_a_node_is_forgotten_once_no_group_has_a_member_there(controller: Controller) -> None:
    controller.join(1)
    here, gone = group(1).members[0].node, NodeId("gone")
    for node in (here, gone):
        controller.ask(RegisterNode(node, NodeAddresses("a:1", "a:2")))

    assert controller.ask(ForgetNode(here)) == CommandResult(Code.NODE_IS_MEMBER, (1,))
    assert controller.ask(ForgetNode(gone)) == ok(1)
    assert list(controller.machine.view.directory.nodes) == [here]
    version = controller.machine.view.directory.version
    assert controller.ask(ForgetNode(gone)) == ok(1), "a repeated request must succeed"
    assert controller.machine.view.directory.version == version
    view = controller.machine.view
    controller.machine.reload(controller.rows)
    assert controller.machine.view == view, "the node's row must be deleted too"


def test_redundant_update_keeps_the_directory_version(controller: Controller) -> None:
    controller.join(1)
    addresses = NodeAddresses("a:1", "a:2")
    controller.ask(RegisterNode(NodeId("a"), addresses))
    version = controller.machine.view.directory.version

    controller.ask(RegisterNode(NodeId("a"), addresses))
    controller.ask(UpdateMembers(GroupId(1), 0, group(1).members))

    assert controller.machine.view.directory.version == version


def test_rejoining_group_keeps_its_newer_members(controller: Controller) -> None:
    controller.join(1, 2)
    newer = group(1, nodes=["new"], version=3)
    controller.ask(UpdateMembers(GroupId(1), 3, newer.members))
    controller.leave(1)

    controller.join(1)

    assert controller.machine.config().groups[GroupId(1)].members == newer.members


def test_on_change_fires_only_for_effective_changes(controller: Controller) -> None:
    heard: list[int] = []
    controller.machine.on_change = lambda: heard.append(controller.machine.view.config.number)

    controller.join(1)
    controller.join(1)
    controller.move(0, 1)
    controller.join(2)

    assert heard == [1, 2]


def test_configs_do_not_depend_on_the_order_of_groups() -> None:
    """The rows must be byte-identical."""
    one, other = Controller(), Controller()

    for numbers in ((3, 1, 2), (5, 4)):
        one.join(*numbers)
        other.join(*sorted(numbers))
    one.leave(5, 1)
    other.leave(1, 5)

    def configs(controller: Controller) -> list[bytes]:
        return [encode_config(controller.machine.config(number)) for number in range(4)]

    assert configs(one) == configs(other)


def test_a_restart_reads_what_was_written(controller: Controller) -> None:
    controller.join(1, 2)
    controller.ask(RegisterNode(NodeId("a"), NodeAddresses("a:1", "a:2", "a:3")))
    controller.leave(2)

    assert controller.restarted().view == controller.machine.view


def test_rows_for_another_number_of_shards_or_of_a_newer_format_stop_the_replica(
    controller: Controller,
) -> None:
    controller.join(1)

    with pytest.raises(StopReplica, match="10 shards, not 12"):
        ControllerMachine(12).reload(controller.rows)
    controller.rows.put(b"m", b"\x03" + controller.rows.map[b"m"][1:])
    with pytest.raises(StopReplica, match="format"):
        controller.restarted()


def test_user_table_persists_and_its_version_never_decreases(controller: Controller) -> None:
    first = controller.ask(SetAccess(0, b"one")).details[0]
    controller.join(1)

    assert controller.restarted().access == Access(first, b"one")
    assert controller.ask(SetAccess(0, b"two")) == CommandResult(Code.ACCESS_CHANGED, (first,))
    # As `ctl recover` does: entries may be lost.
    controller.ask(RestoreConfig(controller.machine.view))
    assert controller.ask(SetAccess(first, b"two")).details[0] > first + VERSIONS_SKIPPED


def test_malformed_command_returns_bad_command(controller: Controller) -> None:
    for data in (b"", b"\xff", b"\x93\x01\x00\x90", b"\x93\x01\x01\x90", b"\x92\x01\x02"):
        answer = controller.machine.apply(Index(9), data, controller.rows)
        assert answer == CommandResult(Code.BAD_COMMAND), data


@pytest.mark.parametrize(
    "command",
    [b"\x93\x02\x02\x90", b"\x93\x01\x63\x90"],
    ids=["a newer format", "a newer kind"],
)
def test_a_command_of_a_newer_version_stops_the_replica(
    controller: Controller, command: bytes
) -> None:
    with pytest.raises(StopReplica):
        controller.machine.apply(Index(9), command, controller.rows)


COMMANDS: list[Command] = [
    OpenSession(),
    CloseSession(3),
    ExpireSessions(((1, 2), (3, 2**63 - 1))),
    Request(1, 2, 2, Join((group(1), group(2, nodes=["a"], version=9))), ConfigNumber(0)),
    Request(1, 2, 1, Leave((GroupId(-5), GroupId(2**63 - 1)))),
    Request(1, 2, 1, Move(ShardId(-1), GroupId(0))),
    Request(1, 2, 1, UpdateMembers(GroupId(1), 2, group(1).members)),
    Request(1, 2, 1, RegisterNode(NodeId("ü"), NodeAddresses("a", "", "b"))),
    Request(1, 2, 1, ForgetNode(NodeId("ü"))),
    Request(1, 2, 1, SetAccess(2**63 - 1, b"\xff")),
]


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: type(command).__name__)
def test_commands_round_trip(command: Command) -> None:
    assert decode_command(encode_command(command)) == command


@pytest.mark.parametrize("code", list(Code))
def test_answers_are_small_and_round_trip(code: Code) -> None:
    answer = CommandResult(code, (2**63 - 1, -(2**63)))

    data = encode_result(answer)

    assert len(data) <= 64
    assert decode_result(data) == answer


def test_views_round_trip() -> None:
    labs = Controller(last_may_leave=True)
    labs.join(1, 2)
    labs.ask(RegisterNode(NodeId("a"), NodeAddresses("a:1", "a:2", "a:3")))
    labs.leave(1, 2)
    view = labs.machine.view

    assert decode_view(encode_view(view)) == view
    assert decode_config(encode_config(view.config)) == view.config
    assert view.directory != Directory()


@pytest.mark.parametrize("count", [0, 1, 2, 5])
def test_a_membership_update_with_a_wrong_number_of_fields_is_invalid(count):
    change = UpdateMembers(GroupId(1), Index(1), ())
    command = msgpack.unpackb(encode_command(Request(1, 1, 1, change)))
    _, _, (_, _, _, encoded_change, _) = command
    encoded_change[1] = [1] * count

    with pytest.raises(BadConfig, match="4 fields"):
        decode_command(msgpack.packb(command))
