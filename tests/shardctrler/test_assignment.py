"""Tests for the commands that publish an arbitrary assignment of shards."""

from collections import Counter

from shardctrler.assignment import (
    discard_groups_command,
    join_command,
    join_with_shards_command,
    move_shards_command,
)
from shardctrler.commands import Code, Join, JoiningGroup, RegisterNode
from shardctrler.machine import ControllerMachine, dry_run
from shardctrler.settings import is_filling
from shardctrler.types import GroupMember, NodeAddresses, View


def join(*gids: int) -> Join:
    members = (GroupMember("n1", "n1:1"),)
    return Join(tuple(JoiningGroup(gid, bytes([gid]) * 16, members) for gid in gids))


def two_groups() -> View:
    return dry_run(ControllerMachine(12).view, join(1, 2))


def skewed() -> View:
    """Return a view in which group 1 has ten shards, and group 2 has two."""
    view = two_groups()
    return dry_run(view, move_shards_command(view, dict.fromkeys(view.config.shards_of(2)[2:], 1)))


def test_several_shards_move_in_one_configuration() -> None:
    before, after = two_groups().config, skewed().config

    assert after.number == before.number + 1
    assert Counter(after.shards) == {1: 10, 2: 2}
    assert after.previous == before.shards and after.groups == before.groups


def test_a_join_into_even_groups_is_an_ordinary_join() -> None:
    assert join_command(two_groups(), join(3)) == join(3)


def test_a_join_gives_shards_only_to_the_new_group() -> None:
    view = skewed()

    after = dry_run(view, join_command(view, join(3)))

    assert Counter(after.config.shards) == {1: 6, 2: 2, 3: 4}
    assert after.config.shards_of(2) == view.config.shards_of(2)
    assert after.members(3) == join(3).groups[0].members


def test_a_node_that_registers_in_the_meantime_is_kept() -> None:
    view = skewed()
    later = dry_run(view, RegisterNode("n9", NodeAddresses("n9:1", "n9:2")))

    for command in (join_command(view, join(3)), move_shards_command(view, {0: 2})):
        after = dry_run(later, command)

        assert "n9" in after.directory.nodes
        assert after.config.groups.keys() <= after.directory.groups.keys()


def test_a_group_is_filling_from_its_first_batch_until_its_last() -> None:
    before = two_groups()
    later = dry_run(before, RegisterNode("n9", NodeAddresses("n9:1", "n9:2")))

    first = dry_run(later, join_with_shards_command(before, join(3), {0: 3}, [3]))
    last = dry_run(first, move_shards_command(first, {1: 3}, [3]))

    assert first.config.shards_of(3) == (0,) and is_filling(first.directory, 3)
    assert last.config.shards_of(3) == (0, 1) and not is_filling(last.directory, 3)


def test_a_discard_and_a_join_of_the_same_group_exclude_each_other() -> None:
    view = skewed()
    discard, joins = discard_groups_command(view, [3]), (join(3), join_command(view, join(3)))

    discarded = dry_run(view, discard)

    assert discarded.directory.is_discarded(3) and discarded.config.shards == view.config.shards
    assert [dry_run(discarded, one).code for one in joins] == [
        Code.UUID_DIFFERS,
        Code.HISTORY_DIFFERS,
    ]
    assert all(dry_run(dry_run(view, one), discard).code is Code.HISTORY_DIFFERS for one in joins)
