"""Tests for node states, stored in controller records that all releases apply identically."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

from labrpc.sim.loop import run
from raft.disk.overlay import Overlay
from raft.types import NodeId
from shardctrler.commands import (
    Change,
    ForgetNode,
    OpenSession,
    RegisterNode,
    Request,
    RestoreConfig,
    encode_command,
)
from shardctrler.machine import rewrite_restored_rows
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
from tests.support.controller_machine import NSHARDS, Controller, ok
from tests.support.controllers import ControllerWorld
from tests.support.versions import BEFORE_USERS, FIRST, RELEASE_0_3, version_of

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

    assert state_of(Directory(1, {gid: record._replace(version=15)}), "a") is CORDONED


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


REPLAY = """
import json, sys
sys.path.insert(0, sys.argv[1])
import shardctrler.machine as module
assert module.__file__.startswith(sys.argv[1])

class Rows(dict):
    put = dict.__setitem__
    def put_lazy(self, key, row):
        self[key] = row.encode()
    put_late = put_lazy  # the name in releases up to 0.4.0
    def delete(self, key):
        self.pop(key, None)
    def range(self, low, high, *rest, **more):
        return [(key, self[key]) for key in sorted(self) if low <= key < high]

nshards, log = json.load(sys.stdin)
rows, machine = Rows(), module.ControllerMachine(nshards)
machine.reload(rows)
codes = [machine.apply(at, bytes.fromhex(raw), rows).code for at, raw in enumerate(log, 1)]
assert not any(codes), codes
module.ControllerMachine(nshards).reload(rows)
print(sorted(rows.items()))
"""


@pytest.mark.slow
@pytest.mark.parametrize("release", [FIRST, BEFORE_USERS, RELEASE_0_3])
def test_an_older_replica_applies_the_same_log_to_the_same_rows(
    release: str, tmp_path: Path
) -> None:
    version_of(release, tmp_path)
    ours, log = Controller(), [encode_command(OpenSession())]

    def apply(change: Change) -> None:
        assert ours.ask(change) == ok(0)
        log.append(encode_command(Request(ours.session, ours.seq, ours.seq, change)))

    apply(register("a"))
    for state in NodeState:
        apply(setting(ours, migrated=state is DRAINING, a=state))
    apply(ForgetNode(NodeId("a")))
    apply(setting(ours))

    def rows_of(sources: Path) -> str:
        given = json.dumps([NSHARDS, [raw.hex() for raw in log]])
        command = [sys.executable, "-c", REPLAY, str(sources)]
        ended = subprocess.run(command, input=given, capture_output=True, text=True, check=False)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout

    assert rows_of(tmp_path) == rows_of(Path(__file__).parents[2])
