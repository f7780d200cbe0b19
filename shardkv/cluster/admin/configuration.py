"""Operator-initiated configuration changes: joining and removing groups, and moving shards.

Groups that do not exist yet are first bootstrapped and given their members. The controller then
applies the whole change as one numbered configuration.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from labrpc.transport import Address, Transport
from raft.core.membership import VOTERS_MAX
from raft.types import GroupId, GroupUuid, NodeId
from shardctrler.assignment import join_command
from shardctrler.client import ControllerClient
from shardctrler.commands import Change, Code, CommandResult, Join, JoiningGroup, Leave
from shardctrler.errors import ChangeRefused, ConfigChanged, error_of
from shardctrler.machine import dry_run
from shardctrler.types import (
    CONTROLLER,
    ConfigNumber,
    GroupInfo,
    GroupMember,
    ShardConfig,
    ShardId,
    View,
)
from shardkv.cluster.admin.bootstrap import GroupSpec, Wait, next_step, too_few_voters_warning
from shardkv.cluster.admin.cordons import check_targets
from shardkv.cluster.admin.operator import MembersRefused, Operator
from shardkv.cluster.admin.operator import UnknownNode as UnknownNode
from shardkv.common.limits import SAFE_REPLICAS
from shardkv.errors import ShardKVError, Unfinished
from shardkv.group.server.cluster_level import record_first_level
from shardkv.protocol import fields
from shardkv.protocol.admin import NodeStatus, ReplicaStatus, Statuses, leader_of
from shardkv.settings.table import ConfigError

PAUSE_SECONDS: Final = 0.05
STATES_SECONDS: Final = 2.0
"""The minimum time that the controller gets to report the node states."""
LEADER_SECONDS: Final = 10.0
"""How long a change waits for a destination group to finish an election."""
NODES_PER_GROUP_MAX: Final = VOTERS_MAX
GID_MAX: Final = fields.GID_MAX
SHARDS_PER_GROUP: Final = 5
"""The recommended minimum of shards per group, which keeps each within 20% above the mean."""


class GroupExistsElsewhere(ShardKVError):
    """The group already exists on other nodes. A group ID is never reused for another group."""

    def __init__(self, gid: int, nodes: Sequence[str]) -> None:
        super().__init__(
            f"group {gid} already exists on {', '.join(nodes)}; specify those nodes, or use "
            "another group ID"
        )


class TooFewReplicas(MembersRefused):
    """A group would have fewer voters than the nodes allow, and `few_copies` was not set."""

    def __init__(self, gid: int, risk: str) -> None:
        super().__init__(
            f"group {gid} would be under-replicated: {risk}",
            f'specify {SAFE_REPLICAS} nodes, or pass --few-copies (over HTTP, "few_copies": true)',
        )


async def join_initial_groups(
    client: ControllerClient,
    operator: Operator,
    initial_groups: Sequence[GroupSpec],
    *,
    deadline: float,
) -> None:
    """Join the initial groups in configuration 1, unless a configuration already exists.

    This also enables automatic scale-out onto nodes that join later. In a cluster bootstrapped by
    an older version, an operator has to enable it explicitly.
    """
    left = deadline - asyncio.get_running_loop().time()
    view = await client.newest(timeout=left)
    if view.config.number > 0 or not initial_groups:
        return
    seen = await operator.bootstrap_groups(initial_groups, deadline=deadline)
    groups = [join_request(spec, seen, operator.nodes) for spec in initial_groups]
    await record_first_level(client, operator.transport, operator.nodes)
    await client.set_auto_grow(True, timeout=deadline - asyncio.get_running_loop().time())
    await client.set_node_states(  # No older release has drained a node of this cluster.
        lambda _: {}, migrated=True, timeout=deadline - asyncio.get_running_loop().time()
    )
    try:
        await client.join(groups, expect=ConfigNumber(0), timeout=left)
    except ConfigChanged:
        return  # Another process finished the bootstrap.


async def join_groups(
    client: ControllerClient,
    transport: Transport,
    specs: Sequence[GroupSpec],
    *,
    expect: ConfigNumber | None = None,
    few_copies: bool = False,
    command: Callable[[View, Join], Change] = join_command,
    deadline: float,
    progress: Callable[[str], None],
) -> ConfigNumber:
    """Join groups to the cluster, first bootstrapping those that do not exist yet.

    Groups that have already joined are ignored.

    Args:
        expect: If not None, the join is rejected unless this is still the newest configuration.
        few_copies: Whether a new group may have fewer voters than the nodes allow.
        command: Returns the controller command that joins the groups and assigns their shards.

    Raises:
        ConfigError, UnknownNode, GroupExistsElsewhere, TooFewReplicas: Nothing was changed.
        NodeCordoned: A node is out of service. If it was cordoned during the join, a group that was
            already created stays without shards.
        ChangeRefused: The controller rejected the join. A group that was already created remains
            and can join later.
        Unavailable, OutcomeUnknown: No definite response arrived before the deadline.
    """
    left = deadline - asyncio.get_running_loop().time()
    view = await client.newest(timeout=left)
    nodes = view.directory.client_addresses()
    if len({spec.gid for spec in specs}) != len(specs):
        raise ConfigError("a group is listed more than once")
    for spec in specs:
        check_join(spec, view, nodes, few_copies=few_copies)
    specs = unjoined_groups(specs, view)
    if not specs:
        # This may be a retry after an interruption or a lost reply.
        progress("nothing to do: the groups have already joined")
        return view.config.number
    if warning := few_shards_warning(len(view.config.shards), len(view.config.groups) + len(specs)):
        progress(warning)
    addresses = {node: nodes[node] for spec in specs for node in spec.nodes}
    operator = Operator(transport, addresses)

    async def check_states() -> None:
        left = max(deadline - asyncio.get_running_loop().time(), STATES_SECONDS)
        check_targets((await client.newest(timeout=left)).directory, addresses)

    seen = await operator.bootstrap_groups(
        specs, deadline=deadline, progress=progress, check=check_states
    )
    await check_states()  # A drain that starts after this read sees the new groups.
    # Do this before the join, after which self-healing enforces the replication factor.
    if few_copies:
        # Automatic scale-out would raise the factor to SAFE_REPLICAS.
        few = {spec.gid: len(spec.nodes) for spec in specs}
        await client.set_replication_factor(
            lambda factors: factors._replace(
                overrides={**factors.overrides}
                | {gid: n for gid, n in few.items() if n < (factors.of(gid) or SAFE_REPLICAS)}
            ),
            timeout=deadline - asyncio.get_running_loop().time(),
        )
    groups = Join(tuple([join_request(spec, seen, nodes) for spec in specs]))
    return await _publish_join(client, groups, command, expect, deadline)


async def _publish_join(
    client: ControllerClient,
    groups: Join,
    command: Callable[[View, Join], Change],
    expect: ConfigNumber | None,
    deadline: float,
) -> ConfigNumber:
    """Join complete groups without moving shards between the others."""
    loop = asyncio.get_running_loop()
    while True:
        view = await client.newest(timeout=max(deadline - loop.time(), STATES_SECONDS))
        change = command(view, groups)
        number = view.config.number if expect is None and change is not groups else expect
        try:
            return await client.change(change, expect=number, timeout=deadline - loop.time())
        except ConfigChanged:
            if expect is not None:
                raise


async def reassign_shards(
    client: ControllerClient,
    transport: Transport,
    change: Change,
    *,
    expect: ConfigNumber | None = None,
    deadline: float,
    progress: Callable[[str], None],
) -> ConfigNumber:
    """Apply a `Leave` or `Move`, unless `preview_change` rejects it even after an election."""
    clock = asyncio.get_running_loop().time
    until = min(deadline, clock() + LEADER_SECONDS)
    view = await client.newest(timeout=deadline - clock())
    while True:
        try:
            preview = await preview_change(transport, view, change)
            break
        except MembersRefused:
            if clock() >= until:
                raise
        await asyncio.sleep(PAUSE_SECONDS)
    for warning in preview["warnings"]:
        progress(f"warning: {warning}")
    left = max(deadline - clock(), STATES_SECONDS)
    return await client.change(change, expect=expect, timeout=left)


def few_shards_warning(shards: int, groups: int) -> str:
    """Return a warning if there are too few shards to balance the groups, or "" otherwise.

    The groups' shard counts differ by at most 1, which is significant when each group has few.
    """
    smallest, rest = divmod(shards, groups)
    if shards >= SHARDS_PER_GROUP * groups:
        return ""
    largest = smallest + 1 if rest else smallest
    share = f"{smallest}, and one more group would make the distribution uneven"
    if rest:
        ratio = largest * groups / shards
        share = f"{smallest} to {largest}, so the largest has {ratio:.2f} times the mean"
    return (
        f"{shards} shards are too few to balance {groups} groups well: each group owns "
        f"{share}. The shard count is fixed when a cluster is created; allow at least "
        f"{SHARDS_PER_GROUP} per group"
    )


def unjoined_groups(specs: Sequence[GroupSpec], view: View) -> list[GroupSpec]:
    """Return the groups that have not joined yet."""
    return [spec for spec in specs if GroupId(spec.gid) not in view.config.groups]


def remaining_groups(gids: Sequence[int], view: View) -> list[GroupId]:
    """Return the groups that have not left yet, including those that never existed."""
    config, known = view.config.groups, view.directory.groups
    return [GroupId(gid) for gid in gids if gid in config or gid not in known]


def check_join(spec: GroupSpec, view: View, nodes: Mapping[str, str], *, few_copies: bool) -> None:
    """Raise an error if the group cannot join as specified."""
    if len(dict.fromkeys(spec.nodes)) != len(spec.nodes):
        raise ConfigError(f"group {spec.gid}: a node is listed more than once")
    if not 1 <= len(spec.nodes) <= NODES_PER_GROUP_MAX:
        raise ConfigError(f"group {spec.gid}: must have 1 to {NODES_PER_GROUP_MAX} nodes")
    for node in spec.nodes:
        if node not in nodes:
            raise UnknownNode(node, sorted(nodes))
    record = view.directory.groups.get(GroupId(spec.gid))
    if record is not None and not record.members:
        # The group no longer exists, but its ID stays reserved.
        raise ChangeRefused(Code.UUID_DIFFERS, (spec.gid,))
    if record is not None:
        member_nodes = [str(member.node) for member in record.members]
        if sorted(member_nodes) != sorted(spec.nodes):
            raise GroupExistsElsewhere(spec.gid, member_nodes)
    if spec.gid not in view.config.groups:
        check_targets(view.directory, spec.nodes)
    risk = too_few_voters_warning(len(spec.nodes), len(nodes))
    if record is None and risk and not few_copies:
        raise TooFewReplicas(spec.gid, risk)


def join_request(spec: GroupSpec, seen: Statuses, nodes: Mapping[str, str]) -> JoiningGroup:
    """Return the join request for a complete group, with the UUID from its bootstrap."""
    found = leader_of(spec.gid, seen)
    assert found is not None, "a complete group must have a leader"
    members = tuple(
        GroupMember(NodeId(member.node), nodes[member.node]) for member in found[1].voters
    )
    version = found[1].membership_at
    return JoiningGroup(GroupId(spec.gid), GroupUuid(found[1].uuid), members, version)


def config_with_current_members(view: View) -> ShardConfig:
    """Return the newest configuration with each group's current members."""
    groups = {
        gid: GroupInfo(group.uuid, view.members(gid)) for gid, group in view.config.groups.items()
    }
    return replace(view.config, groups=groups)


async def wait_for_groups(client: ControllerClient, operator: Operator, *, deadline: float) -> None:
    """Wait until `unready_reasons` reports nothing, so that each of the operator's nodes can serve.

    Raises:
        Unfinished: The deadline passed. The message lists what is missing.
    """
    loop = asyncio.get_running_loop()
    while True:
        view = await client.newest(timeout=max(deadline - loop.time(), 0.1))
        ours = tuple(operator.nodes)
        seen = await operator.with_nodes(view.directory.client_addresses()).observe()
        missing = unready_reasons(view, seen, ours)
        if not missing:
            return
        if loop.time() > deadline:
            raise Unfinished(f"timed out: {'; '.join(missing)}")
        await asyncio.sleep(PAUSE_SECONDS)


def unready_reasons(view: View, seen: Statuses, ours: Sequence[str]) -> list[str]:
    """Return the reasons why the cluster is not fully ready.

    The controller group or a joined group is not ready if it has no leader, its leader has no
    configuration, its membership is changing, or a voter on a node in `ours` is not running or does
    not know that leader. (The leader may have been deposed without having noticed yet.)

    A node in `ours` is not ready if it is not registered or its view is older than the
    controller's. Other nodes are not waited for.
    """
    missing = []
    for gid in (CONTROLLER, *view.config.groups):
        found = leader_of(gid, seen)
        if found is None:
            missing.append(f"group {gid} has no leader")
            continue
        leader, group = found
        if gid != CONTROLLER and group.config_number == 0:
            missing.append(f"group {gid} has not applied a configuration yet")
        if group.outgoing or group.learners:
            missing.append(f"group {gid} is changing its membership")
        for member in group.voters:
            if member.node not in ours:
                continue
            if not _is_running_replica(seen[member.node], group):
                missing.append(f"the replica of group {gid} on {member.node} is not running")
            elif not _follows_leader(seen[member.node], gid, leader):
                missing.append(
                    f"the replica of group {gid} on {member.node} has not heard from its leader yet"
                )
    for node in ours:
        if NodeId(node) not in view.directory.nodes:
            missing.append(f"{node} is not registered")
        elif not _has_current_view(seen[node], view):
            missing.append(f"{node} has not received configuration {view.config.number} yet")
    return missing


def _is_running_replica(status: NodeStatus | None, group: ReplicaStatus) -> bool:
    replica = status.replica(group.gid) if status is not None else None
    return replica is not None and replica.uuid == group.uuid and not replica.stopped


def _follows_leader(status: NodeStatus | None, gid: int, leader: str) -> bool:
    replica = status.replica(gid) if status is not None else None
    return replica is not None and replica.leader == leader


def _has_current_view(status: NodeStatus | None, view: View) -> bool:
    """Return whether a node knows the view's configuration and the address of every other node."""
    if status is None or status.config_number < view.config.number:
        return False
    return view.directory.client_addresses().items() <= set(status.known)


def parse_group(text: str) -> GroupSpec:
    """Parse `GID=NODE,NODE,...`.

    Raises:
        ValueError: The text is invalid. The message states the violated rule.
    """
    gid, equals, names = text.partition("=")
    if not equals or not gid.isascii() or not gid.isdigit() or len(gid) > 10:
        raise ValueError(
            "must be GID=NODE,NODE,..., such as 3=n4,n5,n6; to create a new node, use "
            "`shardkv init`"
        )
    if not 1 <= int(gid) <= GID_MAX:
        raise ValueError(f"must have a group ID from 1 to {GID_MAX}")
    nodes = tuple(names.split(","))
    if not all(nodes):
        raise ValueError("must not contain an empty node name")
    return GroupSpec(int(gid), nodes)


def endpoints_of(addresses: Sequence[str]) -> list[Address]:
    """Convert addresses to the type that `ControllerClient` expects."""
    return [Address(address) for address in addresses]


ShardMoves = Mapping[tuple[GroupId, GroupId], tuple[ShardId, ...]]
"""The shards that move, in ascending order, keyed by old and new owner (0 if unassigned)."""


async def preview_change(transport: Transport, view: View, change: Change) -> dict[str, Any]:
    """Return the JSON document of a dry run. `waiting` says what keeps the change from starting.

    No shard may go to a group without a leader: clients would turn to that group and get no answer,
    and the source could apply no later configuration. A shard may always leave such a group, which
    is how an operator takes back a move whose destination has failed since.

    Raises:
        ChangeRefused, MembersRefused: The change would currently be rejected.
    """
    after = preview_config(view, change)
    moves = shard_moves(view.config, after)
    seen = await Operator(transport, view.directory.client_addresses()).observe()
    leaderless = [gid for gid in view.config.groups if leader_of(gid, seen) is None]
    if stopped := [new for _, new in moves if new in leaderless]:
        raise MembersRefused(
            f"group {stopped[0]} has no leader, so the shards that move to it would become "
            "unavailable; restore its quorum first"
        )
    warnings = [
        f"group {gid} has no leader, so the migration cannot finish until it has one"
        for gid in leaderless
        if any(old == gid for old, _ in moves)
    ]
    steps = []
    if isinstance(change, Join) and change.groups:
        warnings.append(few_shards_warning(len(after.shards), len(after.groups)))
        for group in change.groups:
            spec = GroupSpec(group.gid, tuple([member.node for member in group.members]))
            warnings.append(too_few_voters_warning(len(spec.nodes), len(seen)))
            steps.append(next_step(spec, {node: seen[node] for node in spec.nodes}))
    return {
        "dry_run": True,
        "expect": view.config.number,
        "config": after.number,
        "moves": [{"from": old, "to": new, "shards": [*on]} for (old, new), on in moves.items()],
        "warnings": [*filter(None, warnings)],
        "waiting": [step.reason for step in steps if isinstance(step, Wait)],
    }


def preview_config(view: View, change: Change) -> ShardConfig:
    """Return the configuration that a change would produce, or the current one for a no-op.

    Raises:
        ChangeRefused: The controller would currently reject the change.
    """
    if change in (Join(()), Leave(())):
        return view.config
    outcome = dry_run(view, join_command(view, change) if isinstance(change, Join) else change)
    if isinstance(outcome, CommandResult):
        error = error_of(outcome)
        assert error is not None, outcome
        raise error
    return outcome.config


def preview_join(view: View, specs: Sequence[GroupSpec], *, few_copies: bool = False) -> Join:
    """Return the `Join` for the groups that have not joined yet, for use in a preview.

    A group that does not exist gets a placeholder UUID.

    Raises:
        ConfigError, UnknownNode, GroupExistsElsewhere, TooFewReplicas, ChangeRefused: See
            `join_groups`.
    """
    nodes = view.directory.client_addresses()
    groups = []
    for spec in specs:
        check_join(spec, view, nodes, few_copies=few_copies)
    for spec in unjoined_groups(specs, view):
        record = view.directory.groups.get(GroupId(spec.gid))
        uuid = GroupUuid(b"not yet born" + spec.gid.to_bytes(4, "big"))
        members = tuple(GroupMember(NodeId(node), nodes[node]) for node in spec.nodes)
        groups.append(
            JoiningGroup(GroupId(spec.gid), uuid if record is None else record.uuid, members)
        )
    return Join(tuple(groups))


def shard_moves(before: ShardConfig, after: ShardConfig) -> ShardMoves:
    """Return the shards whose owner differs between two configurations."""
    found: dict[tuple[GroupId, GroupId], list[ShardId]] = {}
    for shard, (old, new) in enumerate(zip(before.shards, after.shards, strict=True)):
        if old != new:
            found.setdefault((old, new), []).append(ShardId(shard))
    return {pair: tuple(shards) for pair, shards in sorted(found.items())}
