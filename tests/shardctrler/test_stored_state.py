"""Tests that the controller's rows match its memory, through restarts, snapshots and restores."""

from itertools import product

import pytest

from raft.disk.overlay import Overlay
from raft.errors import StopReplica
from shardctrler.commands import (
    Abandon,
    ForgetNode,
    Join,
    Leave,
    Move,
    Recover,
    RegisterNode,
    Request,
    RestoreConfig,
    SetAccess,
    UpdateMembers,
    encode_command,
)
from shardctrler.machine import (
    SHARDS_MAX,
    ControllerMachine,
    dry_run,
    rewrite_restored_rows,
    stored_shard_count,
)
from shardctrler.setting_types import ClusterSettings
from shardctrler.settings import settings_command
from shardctrler.types import (
    NO_ACCESS,
    RETIRED,
    Directory,
    GroupInfo,
    GroupRecord,
    NodeAddresses,
    View,
    first_config,
)
from tests.support.controller_machine import NSHARDS, Controller
from tests.support.controllers import group
from tests.support.memory_rows import MemoryRows

HERE, THERE = NodeAddresses("a:1", "a:2"), NodeAddresses("b:1", "b:2")
NEW = group(9)
CHANGES = (
    Join((group(3), group(4))),
    Leave((2,)),
    Move(0, 2),
    UpdateMembers(2, 7, NEW.members),
    Recover(2, group(2).uuid, NEW.uuid, NEW.members[0]),
    Abandon(2, group(2).uuid, (), ()),
    RegisterNode("n2", THERE),
    ForgetNode("n2"),
    SetAccess(0, b"users"),
)


def populated():
    controller = Controller()
    controller.ask(Join((group(1, version=4), group(2, version=5))))
    for node in ("n1", "n2"):
        controller.ask(RegisterNode(node, HERE))
    return controller


def state(machine):
    history = [machine.config(number) for number in range(machine.view.config.number + 1)]
    return machine.view, machine.access, history


def test_any_two_changes_are_predictable_and_reach_a_replica_through_the_rows():
    follower = ControllerMachine(NSHARDS)
    for changes in product(CHANGES, repeat=2):
        controller = populated()
        for change in changes:
            before = controller.machine.view
            controller.ask(change)
            if not isinstance(change, SetAccess):
                predicted = dry_run(before, change)
                expected = predicted if isinstance(predicted, View) else before
                assert controller.machine.view == expected, changes

        follower.reload(controller.rows)

        assert state(follower) == state(controller.machine), changes


def test_watchers_see_the_complete_state_after_each_change_and_snapshot():
    controller, seen = populated(), []
    machine = controller.machine
    machine.on_change = lambda: seen.append((machine.view, machine.access))

    (version,) = controller.ask(SetAccess(0, b"users")).details
    changed = machine.view, (version, b"users")
    machine.reload(MemoryRows())
    machine.reload(controller.rows)

    assert seen == [changed, (View(first_config(NSHARDS), Directory()), NO_ACCESS), changed]


def test_a_machine_without_rows_has_the_initial_state():
    machine = ControllerMachine(NSHARDS)

    assert (machine.access, machine.session_activity()) == (NO_ACCESS, {})


def test_only_the_newest_configuration_is_served_without_reading_a_row():
    machine = ControllerMachine(NSHARDS)
    machine.view = dry_run(populated().machine.view, Leave((2,)))

    assert machine.config(2) == machine.view.config
    with pytest.raises(AssertionError, match="configuration 1 is missing"):
        machine.config(1)


def test_a_change_writes_only_the_rows_that_differ():
    controller = populated()
    overlay = Overlay(controller.rows)
    request = Request(controller.session, 9, 9, RegisterNode("n2", THERE))

    controller.machine.apply(99, encode_command(request), overlay)

    assert {key for key, _ in overlay.writes() if not key.startswith(b"s")} == {b"m", b"nn2"}


def test_an_adopted_directory_deletes_every_node_that_it_lacks():
    controller = populated()
    config, directory = controller.machine.view
    nodes = {"n3": HERE, "n4": THERE}

    controller.ask(RestoreConfig(View(config, Directory(directory.version, {}, nodes))))

    assert controller.restarted().view.directory.nodes == nodes


def test_the_shard_count_is_bounded():
    for count in (1, SHARDS_MAX):
        assert len(ControllerMachine(count).config().shards) == count
    for count in (0, SHARDS_MAX + 1):
        with pytest.raises(ValueError, match="shards must be"):
            ControllerMachine(count)


def test_metadata_of_another_format_or_size_is_never_interpreted():
    rows = populated().rows
    meta = rows.get(b"m")
    assert (stored_shard_count(rows), stored_shard_count(MemoryRows())) == (NSHARDS, None)

    for row in (b"\x03" + meta[1:], meta + b"\0", meta[:-1], b""):
        rows.put(b"m", row)

        assert stored_shard_count(rows) is None
        with pytest.raises(StopReplica, match="format"):
            ControllerMachine(NSHARDS).reload(rows)


@pytest.mark.parametrize(("until", "last"), [(0, 4), (4, 4), (7, 7)])
def test_a_restore_rewrites_every_configuration_group_and_node(until, last):
    controller = populated()
    controller.join(3)
    controller.leave(2, 3)
    settings = ClusterSettings(default_factor=3, auto_grow=True)
    controller.ask(settings_command(controller.machine.view, settings))
    controller.ask(SetAccess(0, b"users"))
    before, access, history = state(controller.machine)
    restored = {gid: GroupInfo(group(10 + gid).uuid, NEW.members) for gid in (1, 2)}
    nodes = {"n3": HERE, "n4": THERE}

    newest = rewrite_restored_rows(controller.rows, restored, nodes, until)

    view, access_after, rewritten = state(controller.restarted())
    assert (view.config, newest.number, access_after) == (newest, last, access)
    infos = restored | {3: GroupInfo(group(3).uuid, ())}
    for old, new in zip(history, rewritten, strict=False):
        assert (new.number, new.shards, new.previous) == (old.number, old.shards, old.previous)
        assert new.groups == {gid: infos[gid] for gid in old.groups}
        assert new.departed == {gid: infos[gid] for gid in old.departed}
    for added in rewritten[len(history) :]:
        assert added.shards == added.previous == before.config.shards
    groups = {
        1: GroupRecord(restored[1].uuid, 4, NEW.members),
        2: GroupRecord(restored[2].uuid, 5, NEW.members),
        3: GroupRecord(RETIRED, 0, ()),
    }
    level = ClusterSettings(feature_level=9)
    assert view.directory == Directory(before.directory.version + 1, groups, nodes, level)


def test_a_restore_adds_no_configuration_to_a_controller_that_had_none():
    controller = Controller()
    assert rewrite_restored_rows(controller.rows, {}, {}) is None
    controller.ask(RegisterNode("n1", HERE))

    assert rewrite_restored_rows(controller.rows, {}, {"n2": THERE}, 5) is None

    view = controller.restarted().view
    assert (view.config.number, view.directory.nodes) == (0, {"n2": THERE})
