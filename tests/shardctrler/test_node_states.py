"""Tests for node states below feature level 9."""

import asyncio

import pytest

from labrpc.sim.loop import run
from raft.disk.overlay import Overlay
from raft.types import NodeId
from shardctrler.commands import (
    ForgetNode,
    RegisterNode,
    RestoreConfig,
)
from shardctrler.machine import rewrite_restored_rows
from shardctrler.old_settings import from_records
from shardctrler.setting_types import NodeState, ReplicationFactors
from shardctrler.settings import (
    is_migrated,
    record_of,
    replication_factors_in,
    set_states_command,
    state_of,
    states_in,
)
from shardctrler.types import Directory, NodeAddresses
from shardkv.cluster.admin.cordons import states_after_migration
from tests.support.controller_machine import Controller, ok
from tests.support.controllers import ControllerWorld

ACTIVE, CORDONED, DRAINING, DRAINED, VACATED = NodeState


def register(name: str) -> RegisterNode:
    return RegisterNode(NodeId(name), NodeAddresses(f"{name}:1", f"{name}:2"))


@pytest.fixture
def controller() -> Controller:
    made = Controller()
    assert made.join(1) == ok(1)
    for name in "ab":
        made.ask(register(name))
    return made


def setting(
    controller: Controller, *, migrated: bool = False, **states: NodeState
) -> RestoreConfig:
    command = set_states_command(controller.machine.view, states, migrated=migrated)
    assert command is not None
    return command


def states(controller: Controller) -> dict[str, NodeState]:
    return states_in(controller.machine.view.directory)


@pytest.mark.parametrize("state", list(NodeState))
def test_a_state_is_stored_and_changes_nothing_else(
    controller: Controller, state: NodeState
) -> None:
    config, before = controller.machine.view

    assert controller.ask(setting(controller, a=state)) == ok(1)

    view = controller.restarted().view
    assert states_in(view.directory) == {"a": state, "b": ACTIVE}
    assert (view.config, view.directory.nodes) == (config, before.nodes)
    assert view.directory.groups.items() >= before.groups.items()
    assert replication_factors_in(view.directory) == ReplicationFactors()
    assert set_states_command(view, {"a": state}) is None


def test_a_stale_command_does_not_overwrite_a_newer_state(controller: Controller) -> None:
    controller.ask(setting(controller, a=DRAINING))
    stale = setting(controller, a=DRAINED)
    controller.ask(setting(controller, a=ACTIVE))

    controller.ask(stale)

    assert states(controller)["a"] is ACTIVE


def test_a_state_that_was_left_and_entered_again_has_another_record(controller: Controller) -> None:
    records = []
    for state in (DRAINING, ACTIVE, DRAINING):
        controller.ask(setting(controller, a=state))
        records.append(record_of(controller.machine.view.directory, "a"))

    assert len(set(records)) == 3


def test_a_node_keeps_its_state_when_it_registers_another_address(controller: Controller) -> None:
    controller.ask(setting(controller, a=DRAINED))

    controller.ask(RegisterNode(NodeId("a"), NodeAddresses("x:1", "x:2")))

    assert states(controller)["a"] is DRAINED


def test_the_next_change_resets_a_node_that_an_older_tool_forgot(controller: Controller) -> None:
    controller.ask(setting(controller, a=DRAINED, b=CORDONED))
    assert controller.ask(ForgetNode(NodeId("a"))) == ok(1)

    controller.ask(setting(controller))

    controller.ask(register("a"))
    assert states(controller) == {"a": ACTIVE, "b": CORDONED}


def test_the_migration_runs_once_and_does_not_overrule_an_operator(controller: Controller) -> None:
    controller.ask(setting(controller, b=ACTIVE))
    assert states_after_migration(controller.machine.view.directory, "ab") == {"a": VACATED}

    controller.ask(setting(controller, migrated=True))

    assert is_migrated(controller.restarted().view.directory)
    assert states_after_migration(controller.machine.view.directory, "ab") == {}


def test_the_nodes_of_a_restored_cluster_are_active(controller: Controller) -> None:
    controller.ask(setting(controller, a=DRAINED))
    config, directory = controller.machine.view
    overlay = Overlay(controller.rows)

    rewrite_restored_rows(overlay, config.groups, directory.nodes)

    controller.rows.write(overlay.writes())
    assert states_in(controller.restarted().view.directory) == {"a": ACTIVE, "b": ACTIVE}


def test_a_state_of_a_later_release_counts_as_cordoned(controller: Controller) -> None:
    ((gid, record),) = setting(controller, a=DRAINED).view.directory.groups.items()

    nodes = controller.machine.view.directory.nodes
    directory = from_records(Directory(1, {gid: record._replace(version=15)}, nodes))

    assert state_of(directory, "a") is CORDONED


def test_concurrent_operators_lose_no_change() -> None:
    async def main() -> None:
        world = ControllerWorld(1)
        await world.start()
        clients = {name: world.client() for name in world.nodes}
        await world.register_nodes(clients["n1"])
        for state in (
            CORDONED,
            DRAINING,
        ):  # The first round adds records, the second replaces them.
            await asyncio.gather(
                *(
                    client.set_node_states(lambda _, change={name: state}: change)
                    for name, client in clients.items()
                )
            )
            directory = (await clients["n1"].newest()).directory
            assert states_in(directory) == dict.fromkeys(clients, state)

    run(main(), seed="node states")
