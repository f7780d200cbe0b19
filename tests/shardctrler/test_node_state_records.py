"""Tests for the directory records that store the states of nodes below feature level 9."""

from hashlib import sha256
from itertools import product

from shardctrler.commands import ForgetNode, RegisterNode
from shardctrler.machine import ControllerMachine, dry_run
from shardctrler.old_settings import to_records
from shardctrler.setting_types import ClusterSettings, NodeState
from shardctrler.settings import (
    cluster_level,
    is_migrated,
    set_states_command,
    settings_command,
    state_of,
)
from shardctrler.types import RETIRED, GroupRecord, NodeAddresses

ACTIVE, CORDONED, DRAINING, DRAINED, VACATED = NodeState


def registered(nodes):
    view = ControllerMachine(1).view
    for node in nodes:
        view = dry_run(view, RegisterNode(node, NodeAddresses("a:1", "a:2")))
    return view


def with_states(view, states, migrated=False):
    command = set_states_command(view, states, migrated=migrated)
    return view if command is None else dry_run(view, command)


def test_each_state_has_its_label_and_placement_rules():
    assert [(each.label, each.refuses_replicas, each.must_be_empty) for each in NodeState] == [
        ("active", False, False),
        ("cordoned", True, False),
        ("draining", True, True),
        ("drained", True, True),
        ("drained", False, False),
    ]


def test_each_change_of_state_stores_the_next_revision_under_the_hash_of_the_name():
    gid = 2**62 + 1 + int(sha256(b"a").hexdigest()[:15], 16)
    for migrated, states in product((False, True), product(NodeState, repeat=3)):
        view = with_states(registered("a"), {}, migrated)
        # Before the migration, a node without a record is not known to be active.
        revision, current = 0, ACTIVE if migrated else None
        for state in states:
            view = with_states(view, {"a": state})

            revision, current = revision + (state is not current), state
            record = GroupRecord(RETIRED, 8 * revision + state.value, ()) if revision else None
            assert to_records(view.directory).groups.get(gid) == record, (migrated, states)
            assert (state_of(view.directory, "a"), is_migrated(view.directory)) == (state, migrated)


def test_a_command_resets_every_forgotten_node_and_no_other_record():
    view = with_states(registered("abc"), dict.fromkeys("abc", DRAINED), migrated=True)
    view = dry_run(view, settings_command(view, ClusterSettings(default_factor=3)))
    for node in "ac":
        view = dry_run(view, ForgetNode(node))

    view = with_states(view, {})

    assert [state_of(view.directory, node) for node in "abc"] == [ACTIVE, DRAINED, ACTIVE]
    assert is_migrated(view.directory)
    assert view.directory.settings.default_factor == 3
    assert set_states_command(view, {}, migrated=True) is None


def test_only_the_first_command_records_the_end_of_the_migration():
    view, states = with_states(registered("a"), {}, migrated=True), {"a": DRAINED}

    assert set_states_command(view, states, migrated=True) == set_states_command(view, states)


def test_an_unregistered_node_gets_no_state():
    view = with_states(registered("a"), {}, migrated=True)

    assert set_states_command(view, {"b": DRAINED}) is None


def test_a_cluster_without_a_recorded_level_has_the_lowest():
    assert cluster_level(registered("a").directory) == 1
