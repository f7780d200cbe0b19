"""Tests for which group gets each shard, over every assignment of a few shards.

Replicas of different releases must compute the same owners, so the tests include the tie-breaks.
"""

from dataclasses import replace
from itertools import product

from shardctrler.assignment import (
    discard_groups_command,
    join_command,
    join_with_shards_command,
    move_shards_command,
)
from shardctrler.commands import Abandon, Join, Leave, Move, UpdateMembers
from shardctrler.machine import ControllerMachine, dry_run
from shardctrler.rebalance import balance
from shardctrler.settings import is_filling
from shardctrler.types import NO_GROUP, RETIRED, GroupRecord
from tests.support.controller_machine import Controller
from tests.support.controllers import group


def join(*gids):
    return Join(tuple(group(gid, version=5) for gid in gids))


def view_with(owners, gids=(1, 2, 3)):
    view = dry_run(ControllerMachine(len(owners)).view, join(*gids))
    return dry_run(view, move_shards_command(view, dict(enumerate(owners))))


def balanced(shards, gids, holders):
    """Follow the three steps that `balance` documents."""
    owners = list(shards)
    returns_to = [None if gid else holder for gid, holder in zip(shards, holders, strict=True)]
    for shard, holder in enumerate(returns_to):
        if holder in gids and owners.count(holder) < len(owners) // len(gids):
            owners[shard] = holder
    for shard, holder in enumerate(returns_to):
        if owners[shard] not in gids:
            _, _, owners[shard] = min((owners.count(gid), gid != holder, gid) for gid in gids)
    while True:
        largest, smallest = max(gids, key=owners.count), min(gids, key=owners.count)
        if owners.count(largest) - owners.count(smallest) <= 1:
            return tuple(owners)
        owners[owners.index(largest)] = smallest


def test_every_small_assignment_is_balanced_by_the_documented_steps():
    states = [(owner, holder) for holder in (1, 2, 8) for owner in (holder, NO_GROUP)]
    for assignment, gids in product(product(states, repeat=4), ([1, 8], [1, 2, 8])):
        shards, holders = zip(*assignment, strict=True)

        assert balance(shards, gids[::-1], holders) == balanced(shards, gids, holders), assignment


def test_only_a_parked_shard_prefers_its_holder():
    assert balance((NO_GROUP, NO_GROUP), (1, 2), (2, 1)) == (2, 1)
    assert balance((9, 9), (1, 2), (2, 1)) == (1, 2)


def test_groups_that_rejoin_get_back_the_shards_that_they_hold():
    labs = Controller(last_may_leave=True)
    labs.join(1)
    labs.join(2)
    before = labs.shards
    labs.leave(1, 2)

    labs.join(1, 2)

    assert labs.shards == before


def test_a_move_changes_only_its_shard_and_keeps_groups_without_shards():
    view = view_with((1, 1, 1))
    for shard in range(3):
        config = dry_run(view, Move(shard, 2)).config

        assert config.shards == tuple(2 if each == shard else 1 for each in range(3))
        assert (config.previous, list(config.groups)) == ((1, 1, 1), [1, 2, 3])


def test_a_join_takes_a_fair_share_from_the_largest_groups_and_moves_nothing_else():
    for ones, twos, new in product(range(7), range(7), ([4], [4, 5])):
        owners = [2] * twos + [3] * (12 - ones - twos) + [1] * ones
        view = view_with(owners)
        plain = dry_run(view, join(*new)).config.shards

        command = join_command(view, join(*new))

        if all(gid in (old, *new) for old, gid in zip(owners, plain, strict=True)):
            assert command == join(*new), owners
            continue
        for gid in new * (12 // (3 + len(new))):
            owners[owners.index(max((1, 2, 3), key=owners.count))] = gid
        config = dry_run(view, command).config
        assert (list(config.shards), config.previous) == (owners, view.config.shards)


def test_a_join_that_is_rejected_or_finds_unassigned_shards_is_sent_unchanged():
    view = view_with((1,) * 8)
    partly_parked = view._replace(config=replace(view.config, shards=(NO_GROUP, *[1] * 7)))

    assert join_command(view, join(3)) == join(3)
    assert join_with_shards_command(view, join(3), {0: 3}, ()) == join(3)
    assert join_command(partly_parked, join(4)) == join(4)


def test_an_assignment_does_not_undo_a_concurrent_membership_change():
    view = view_with((1, 2, 3))
    later = dry_run(view, UpdateMembers(1, 6, group(9).members))
    for command in (
        move_shards_command(view, {0: 2}),
        join_with_shards_command(view, join(4), {0: 4}, [4]),
        discard_groups_command(view, [4]),
    ):
        assert dry_run(later, command).members(1) == group(9).members


def test_an_assignment_marks_every_group_that_it_names():
    view = view_with((1, 2, 3))

    view = dry_run(view, join_with_shards_command(view, join(4, 5, 6, 7), {}, [4, 5, 6]))
    view = dry_run(view, move_shards_command(view, {}, [4, 5]))
    view = dry_run(view, discard_groups_command(view, [8, 9]))

    assert [gid for gid in range(10) if is_filling(view.directory, gid)] == [6]
    assert [gid for gid in range(10) if view.directory.is_discarded(gid)] == [8, 9]


def test_abandoning_a_group_loses_exactly_the_shards_that_no_other_group_holds():
    """Group 1 owns shards 0 to 2, and shard 3 was still migrating from it. Group 4 has left."""
    view = dry_run(view_with((1, 1, 1, 2, 2, 3, 3), gids=(1, 2, 3, 4)), Leave((4,)))
    others = view.config.shards[3:]
    for holders in product((NO_GROUP, 2, 3, 4), repeat=3):
        kept = tuple((shard, gid) for shard, gid in enumerate(holders) if gid)

        config, directory = dry_run(view, Abandon(1, group(1).uuid, kept, (3,)))

        assert config.lost == (*[shard for shard, gid in enumerate(holders) if not gid], 3), holders
        assert config.previous == holders + others
        assert config.shards == balance(holders + others, (2, 3)), holders
        assert config.departed == ({4: (group(4).uuid, group(4).members)} if 4 in holders else {})
        assert (config.abandoned, list(config.groups)) == ((1,), [2, 3])
        assert directory.groups[1] == GroupRecord(RETIRED, 5, ())
