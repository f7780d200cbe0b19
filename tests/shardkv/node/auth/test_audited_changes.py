"""The audit log names what each controller command changes."""

import json
from collections.abc import Callable
from dataclasses import replace

import pytest

from labrpc.grpc.server.authorization import PeerInfo
from labrpc.sim.loop import run
from shardctrler import protocol as ctrl
from shardctrler.assignment import move_shards_command
from shardctrler.commands import (
    Change,
    Code,
    CommandResult,
    ForgetNode,
    Leave,
    Move,
    Request,
    RestoreConfig,
    UpdateSettings,
    encode_command,
    encode_result,
)
from shardctrler.machine import dry_run
from shardctrler.setting_types import ClusterSettings, NodeState, ReplicationFactors
from shardctrler.settings import (
    record_backup_command,
    set_auto_grow_command,
    set_replication_factors_command,
    set_states_command,
    settings_command,
)
from shardctrler.types import ConfigNumber, View
from shardkv.access.table import UserIndex
from shardkv.node.auth.audit import AuditLog
from shardkv.node.auth.audited_calls import AuditedCalls
from shardkv.node.auth.authenticator import Authenticator
from shardkv.node.auth.rpc_authorizer import RpcAuthorizer
from tests.formats.samples import VIEW
from tests.support.http import silent
from tests.support.users import TABLE, secret
from tests.support.wire import CLUSTER


def applied(view: View, change: Change | None) -> View:
    assert change is not None
    after = dry_run(view, change)
    assert isinstance(after, View), after
    return after


def factors(view: View, default: int, overrides: dict[int, int]) -> RestoreConfig:
    return set_replication_factors_command(view, ReplicationFactors(default, overrides))


def with_settings() -> View:
    """Return a view with several settings, which a line must not name unless they change."""
    view = applied(VIEW, factors(VIEW, 3, {1: 5}))
    view = applied(view, set_auto_grow_command(view, True))
    view = applied(view, settings_command(view, ClusterSettings(feature_level=1)))
    return applied(view, record_backup_command(view, 500, is_point=True))


def audited(change: Change | None, expect: ConfigNumber | None = None) -> list[str]:
    """Send the change as an operator, and return what the audit log says was done."""
    assert change is not None
    body, lines = encode_command(Request(1, 1, 0, change, expect)), list[str]()

    async def controller(_: bytes) -> bytes:
        result = encode_result(CommandResult(Code.OK, (2,)))
        return ctrl.encode_reply(ctrl.Reply(ctrl.Status.OK, result))

    async def main() -> None:
        authenticator = Authenticator(UserIndex(1, TABLE), silent)
        authenticator.audit = AuditLog(lines.append)
        authorizer = RpcAuthorizer(authenticator, CLUSTER, b"", None)
        peer = PeerInfo("clerk", "n1:7400", 2, secret("ops").wire_form, (), "ipv4:10.0.0.7:9")
        policy = AuditedCalls(authorizer, authenticator, "clients").policy_for(peer)
        assert policy is not None
        await policy.authorize_call(ctrl.CHANGE, body, controller)(body)
        authenticator.audit.close()

    run(main())
    return [json.loads(line)["what"] for line in lines]


NODE, GID, NUMBER = min(VIEW.directory.nodes), min(VIEW.config.groups), VIEW.config.number
ACTIONS: dict[str, Callable[[View], Change | None]] = {
    "set the default replication factor to 5": lambda v: factors(v, 5, {1: 5}),
    "set the replication factor of group 0 to 7": lambda v: factors(v, 3, {0: 7, 1: 5}),
    "set the replication factor of group 1 to unset": lambda v: factors(v, 3, {}),
    "turn auto-grow off": lambda v: set_auto_grow_command(v, False),
    f"node states: {NODE} cordoned": lambda v: set_states_command(v, {NODE: NodeState.CORDONED}),
    f"node states: {NODE} draining": lambda v: set_states_command(v, {NODE: NodeState.DRAINING}),
    "set the feature level to 6": lambda v: settings_command(v, ClusterSettings(feature_level=6)),
    "record backup time 1000": lambda v: record_backup_command(v, 1000),
    "record controller recovery 2 as complete": lambda v: settings_command(
        v, ClusterSettings(recoveries=2)
    ),
    f"move shard 0 to group {GID}": lambda _: Move(0, GID),
    f"leave {GID}": lambda _: Leave((GID,)),
    f"forget node {NODE}": lambda _: ForgetNode(NODE),
}


@pytest.mark.parametrize("line", ACTIONS)
def test_an_action_is_logged_as_exactly_what_it_changes(line: str) -> None:
    assert audited(ACTIONS[line](with_settings())) == [line]


def test_a_first_setting_is_logged() -> None:
    assert audited(set_auto_grow_command(VIEW, True)) == ["turn auto-grow on"]


def test_a_new_assignment_is_logged_as_published() -> None:
    view = applied(VIEW, factors(VIEW, 1, {}))

    assert audited(move_shards_command(view, {0: GID}), NUMBER) == [
        f"publish configuration {NUMBER + 1}; set the default replication factor to 1"
    ]


def test_a_command_that_can_change_only_addresses_is_logged() -> None:
    nodes_only = View(VIEW.config, replace(VIEW.directory, groups={}))

    assert audited(RestoreConfig(nodes_only)) == [f"adopt configuration {NUMBER}"]


def test_an_adopted_configuration_is_logged_with_its_settings() -> None:
    view = applied(VIEW, set_auto_grow_command(VIEW, True))

    assert audited(move_shards_command(view, {})) == [
        f"adopt configuration {NUMBER + 1}; turn auto-grow on"
    ]


def test_the_points_of_a_continuous_backup_are_not_logged() -> None:
    assert audited(UpdateSettings(1, ClusterSettings(last_backup=1000, last_point=1000))) == []
