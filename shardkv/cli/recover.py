"""`shardkv ctl recover`, `abandon` and `retire`: disaster recovery after a loss of quorum."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from random import SystemRandom
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.errors import Unavailable
from shardctrler.types import CONTROLLER, RETIRED, GroupRecord, View
from shardkv.cli.configuration import format_ranges
from shardkv.cli.connection import connect_cluster, fetch_statuses
from shardkv.cli.examples import cli_command
from shardkv.cli.failures import incomplete, refused
from shardkv.cli.output import note
from shardkv.cli.request import (
    BoundedInt,
    PathType,
    Request,
    cluster_options,
    dry_run_option,
    print_result,
    run,
)
from shardkv.cluster.admin.configuration import GID_MAX
from shardkv.cluster.admin.cordons import check_targets
from shardkv.cluster.recovery import controller_history, lost_shards
from shardkv.cluster.recovery.abandon_group import AbandonProcedure
from shardkv.cluster.recovery.abandoned_shards import ShardLosses
from shardkv.cluster.recovery.assessment import (
    Assessment,
    RecoveryRefused,
    choose_survivor,
    describe_assessment,
)
from shardkv.cluster.recovery.controller_history import MissedChanges
from shardkv.cluster.recovery.lost_shards import ForgottenShard, ShardOutcomes
from shardkv.cluster.recovery.recover_group import RecoveryProcedure, check_history
from shardkv.diagnosis.survey import survey
from shardkv.errors import Unavailable as GroupUnavailable
from shardkv.protocol.admin import NodeStatus
from shardkv.protocol.recovery import SurvivingReplica
from shardkv.util.text import quoted

if TYPE_CHECKING:
    from shardkv.datadir.offline import DirectoryContents

CONTROLLER_SECONDS: Final = 3.0
"""Timeout for the controller. If it does not respond, only its own group can be recovered."""


class RecoveryPreview(NamedTuple):
    """A group's surviving replicas, and the known consequences of recovering from them."""

    assessment: Assessment
    outcomes: ShardOutcomes | None  # effect on the shards; data groups only
    missed: MissedChanges | None  # missing configurations; controller only
    lost: ShardLosses | None = None  # data lost if a data group has no survivor


class ReachableCluster(NamedTuple):
    """The reachable part of a cluster."""

    client: ControllerClient
    deadline: float
    recoverer: RecoveryProcedure
    procedure: AbandonProcedure
    view: View | None  # None if the controller is not responding
    offline_replicas: tuple[SurvivingReplica, ...]  # replicas found in the --data-dir directories

    def record(self, gid: int) -> GroupRecord | None:
        """Return the controller's record of a group, or None for the controller's own group.

        Raises:
            Failure: The controller is not responding, or the group does not exist.
        """
        if gid == CONTROLLER:
            return None
        if self.view is None:
            raise incomplete(
                "unavailable: the controller is not responding; recover it first (`shardkv "
                "ctl recover plan 0`)"
            )
        record = self.view.directory.groups.get(GroupId(gid))
        if record is None or record.uuid == RETIRED:
            groups = self.view.directory.groups.items()
            known = ", ".join(str(known) for known, group in groups if group.uuid != RETIRED)
            raise refused(f"group {gid} does not exist; known groups: {known or 'none'}")
        return record


_dry_run_option = dry_run_option("Show what would be done")
_cluster_option = click.option(
    "--cluster",
    metavar="ID",
    required=True,
    help="Cluster ID, as shown by `shardkv status`. Guards against changing the wrong cluster.",
)
_directories_option = click.option(
    "--data-dir",
    "directories",
    type=PathType(),
    multiple=True,
    help="Data directory of a stopped node; it is only read. Can be repeated.",
)


@click.group(
    epilog="""\b
Examples:
  shardkv ctl recover plan 1
  shardkv ctl recover apply 1 --cluster 3f0c...
"""
)
def recover() -> None:
    """Recover a group that has lost its quorum from its surviving replicas."""


@recover.command(
    epilog="""\b
Examples:
  shardkv ctl recover plan 1
  shardkv ctl recover plan 1 --data-dir ./data/n2 --data-dir ./data/n3
"""
)
@click.argument("gid", type=BoundedInt(0, GID_MAX))
@_directories_option
@cluster_options
def plan(request: Request, gid: int, directories: tuple[Path, ...]) -> None:
    """Show the recovery plan for group GID (0 for the controller), without changing anything.

    The plan shows which log entries are known to be committed, which would be kept, which
    acknowledged writes may be lost, and which shards would be reset to empty.
    """
    offline_data = _read_directories(directories)

    async def work() -> RecoveryPreview:
        async with _connect(request, None, offline_data) as conn:
            return await _build_preview(conn, gid)

    planned = run(work())
    details = _as_json(planned.assessment) | _preview_as_json(planned)
    print_result(request, details, _format_plan(planned))


@recover.command(
    epilog="""\b
Examples:
  shardkv ctl recover apply 1 --cluster 3f0c...
  shardkv ctl recover apply 1 --cluster 3f0c... --nodes n1,n4,n5
  shardkv ctl recover apply 1 --cluster 3f0c... --dry-run
"""
)
@click.argument("gid", type=BoundedInt(0, GID_MAX))
@_cluster_option
@_directories_option
@click.option(
    "--nodes",
    metavar="NODE,...",
    help="Nodes that should host the recovered group; they must be running.",
)
@click.option(
    "--although-former",
    is_flag=True,
    help="Allow recovery from a replica that an earlier recovery superseded, losing all "
    "writes since then.",
)
@_dry_run_option
@cluster_options
def apply(
    request: Request,
    gid: int,
    cluster: str,
    directories: tuple[Path, ...],
    nodes: str | None,
    although_former: bool,
    dry_run: bool,
) -> None:
    """Re-create group GID from the surviving replica with the longest log.

    Writes that only the lost replicas held are lost permanently, so review `plan` first. The old
    replicas can never rejoin the group. If the command is interrupted, run it again to finish.
    """
    offline_data = _read_directories(directories)
    names = () if nodes is None else tuple(nodes.split(","))

    async def work() -> None:
        async with _connect(request, cluster, offline_data, names) as conn:
            planned = await _build_preview(conn, gid)
            # With a leader, an earlier run created the group, and it only needs more voters.
            leader = next((one.node for one in planned.assessment.survivors if one.leads), "")
            resumed = leader if names else ""
            if dry_run:
                lines = _steps(planned, resumed, names, although_former)
                print_result(request, {"dry_run": True, "steps": lines}, lines)
                return
            node, number = await _recover(conn, planned, resumed, names, although_former)
        nodes = _with_survivor(node, names)
        text = f"group {gid} recovered from {node}"
        text += f", in configuration {number}" if number else ""
        text += f", on {','.join(nodes)}" if nodes else ""
        print_result(request, {"gid": gid, "node": node, "config": number, "nodes": nodes}, [text])
        if not names:
            note(
                f"the group has only one voter; to add more, run: shardkv ctl recover apply {gid} "
                f"--cluster {cluster} --nodes NODE,..."
            )

    run(work(), write=not dry_run)


async def _recover(
    conn: ReachableCluster,
    planned: RecoveryPreview,
    resumed: str,
    names: Sequence[str],
    although_former: bool,
) -> tuple[str, int]:
    """Recover a group unless `resumed` already leads it, and expand it to `names`.

    Returns:
        The survivor's node, and the number of the new configuration or 0.
    """
    gid, node, number = planned.assessment.gid, resumed, 0
    if not resumed:
        for line in _format_plan(planned)[:-1]:
            note(line)
        node, number = await conn.recoverer.apply(
            conn.client,
            gid,
            directories=conn.offline_replicas,
            although_former=although_former,
            deadline=conn.deadline,
        )
    elif gid == CONTROLLER:
        await conn.recoverer.resume_controller_recovery(conn.client)
    if names:
        directory = (await conn.client.newest()).directory
        check_targets(directory, [name for name in names if name != node])
        await conn.recoverer.add_voters(gid, names, deadline=conn.deadline)
    return node, number


def _steps(
    planned: RecoveryPreview, resumed: str, names: Sequence[str], although_former: bool
) -> list[str]:
    """Return what `_recover` would do, or fail if it would be rejected."""
    gid, node, lines = planned.assessment.gid, resumed, []
    if not resumed:
        choice = choose_survivor(planned.assessment, although_former=although_former)
        if gid == CONTROLLER:
            check_history(choice, planned.missed)
        node = choice.node
        lines = [*_format_plan(planned)[:-1], f"group {gid}: recover from {node}"]
    if names:
        lines.append(f"group {gid}: expand to {','.join(_with_survivor(node, names))}")
    return lines


def _with_survivor(node: str, names: Sequence[str]) -> tuple[str, ...]:
    """Return a group's nodes after expanding it to `names`. The survivor always remains."""
    return tuple(names) if not names or node in names else (node, *names)


@cli_command(
    "shardkv ctl abandon 2 --cluster 3f0c...",
    "shardkv ctl abandon 2 --cluster 3f0c... --lost-too 3",
    "shardkv ctl abandon 2 --cluster 3f0c... --dry-run",
)
@click.argument("gid", type=BoundedInt(1, GID_MAX))
@_cluster_option
@click.option(
    "--although-held",
    is_flag=True,
    help="Also discard data that is still on disk but cannot be kept: shard data on a "
    "former owner, or a replica that fails on every start.",
)
@click.option(
    "--lost-too",
    metavar="GID",
    type=BoundedInt(1, GID_MAX),
    multiple=True,
    help="Another group with no surviving replica, which you will abandon next. Can be repeated.",
)
@_dry_run_option
@cluster_options
def abandon(
    request: Request,
    gid: int,
    cluster: str,
    although_held: bool,
    lost_too: tuple[int, ...],
    dry_run: bool,
) -> None:
    """Abandon group GID, which has no surviving replica.

    Its shards are reassigned to other groups and reset to empty. Shards that were migrating to it
    stay with the group that still has their data. The GID can never be reused.
    """

    async def work() -> tuple[int, ShardLosses | None]:
        async with _connect(request, cluster) as conn:
            number = await conn.procedure.was_abandoned(
                conn.client, gid, deadline=conn.deadline, lost_too=lost_too
            )
            if number is not None:  # This is a rerun after an interruption.
                return number, None
            conn.record(gid)
            if dry_run:
                view = await conn.client.newest()
                _, lost = await conn.procedure.plan_abandon(
                    conn.client, view, gid, although_held=although_held, lost_too=lost_too
                )
                return view.config.number + 1, lost
            return await conn.procedure.abandon(
                conn.client,
                gid,
                deadline=conn.deadline,
                although_held=although_held,
                lost_too=lost_too,
            )

    number, lost = run(work(), write=not dry_run)
    if lost is None:
        text = f"nothing to do: group {gid} was already abandoned\n"
        print_result(request, {"config": number}, text)
        return
    details = ({"dry_run": True} if dry_run else {}) | {"config": number, **_losses_as_json(lost)}
    title = f"config {number} would abandon group {gid}" if dry_run else f"config {number}"
    print_result(request, details, [title, *_describe_losses(gid, lost)])
    for other in lost_too:
        note(f"shards may be blocked on group {other} until it is also abandoned")


@cli_command(
    "shardkv ctl retire 2 n5 --cluster 3f0c...",
    "shardkv ctl retire 2 n5 --cluster 3f0c... --dry-run",
)
@click.argument("gid", type=BoundedInt(0, GID_MAX))
@click.argument("node")
@_cluster_option
@_dry_run_option
@cluster_options
def retire(request: Request, gid: int, node: str, cluster: str, dry_run: bool) -> None:
    """Delete NODE's replica of a former group GID that was recovered or abandoned.

    Such a replica is inactive and belongs to no quorum. Any data that only it holds is lost
    permanently. The command fails without changing anything if the replica belongs to the current
    group.
    """

    async def work() -> bool:
        async with _connect(request, cluster) as conn:
            return await conn.recoverer.retire(gid, node, dry_run=dry_run)

    held = run(work(), write=not dry_run)
    if held:
        text = (
            f"{'delete' if dry_run else 'deleted'} the replica of the former group {gid} on {node}"
        )
    else:
        text = f"nothing to do: {node} has no replica of group {gid}"
    head = {"dry_run": True} if dry_run else {}
    print_result(request, {**head, "gid": gid, "node": node, "held": held}, [text])


@asynccontextmanager
async def _connect(
    request: Request,
    cluster: str | None,
    offline_data: "Sequence[DirectoryContents]" = (),
    awaited: Sequence[str] = (),
) -> AsyncIterator[ReachableCluster]:
    """Connect to the cluster and to every node known to the controller or to any endpoint.

    Args:
        cluster: The value of `--cluster`, or None for a command that changes nothing.
        offline_data: The contents of the data directories of stopped nodes.
        awaited: Nodes that may still be starting. They can register only if the controller runs.

    Raises:
        Failure: `cluster` is not this cluster's ID.
        RecoveryRefused: A directory belongs to another cluster. Its replicas would be mistaken for
            replicas of this cluster's groups.
    """
    async with connect_cluster(request, "recover") as conn:
        conn.require_operator()
        for found in offline_data:
            if found.cluster != conn.cluster:
                raise RecoveryRefused(
                    f"{quoted(found.directory)} belongs to another cluster "
                    f"({found.cluster.hex()}); omit that --data-dir"
                )
        seen = await fetch_statuses(conn.transport, conn.addresses)
        answered = [status for status in seen.values() if isinstance(status, NodeStatus)]
        nodes = {name: address for status in answered for name, address in status.known}
        nodes |= {status.node: status.client for status in answered}
        view: View | None = None
        try:
            view = await conn.controller.newest(timeout=min(request.timeout, CONTROLLER_SECONDS))
        except Unavailable:  # The controller may be the group that was lost.
            note("the controller is not responding")
        if view is None and not nodes.keys() >= set(awaited):
            # A restarted survivor lists no nodes, and an empty node may reject this client.
            nodes = {**(await survey(conn.transport, conn.addresses)).clients, **nodes}
        if cluster not in (None, conn.cluster.hex()):
            raise refused(
                "--cluster is not the ID of the cluster at these endpoints; nothing was changed. "
                "`shardkv status` shows the ID"
            )
        if view is not None:
            if starting := [n for n in awaited if n not in nodes and n not in view.directory.nodes]:
                await conn.wait_for_nodes(starting)
                view = await conn.controller.newest()
            nodes |= {str(node): found.client for node, found in view.directory.nodes.items()}
        recoverer = RecoveryProcedure(conn.transport, nodes, SystemRandom(), note)
        procedure = AbandonProcedure(conn.transport, nodes, note)
        replicas = tuple(replica for found in offline_data for replica in found.replicas)
        _check_nodes(awaited, nodes)
        yield ReachableCluster(conn.controller, conn.deadline, recoverer, procedure, view, replicas)


def _read_directories(directories: Sequence[Path]) -> "list[DirectoryContents]":
    if not directories:
        return []
    from shardkv.datadir.offline import read

    return [read(directory) for directory in directories]


def _check_nodes(names: Sequence[str], known: dict[str, str]) -> None:
    if len(set(names)) < len(names):
        raise RecoveryRefused("--nodes must not contain duplicates")
    for name in names:
        if name not in known:
            raise RecoveryRefused(
                f"unknown node '{name:.64}'; known nodes: {', '.join(sorted(known))}"
            )


async def _build_preview(conn: ReachableCluster, gid: int) -> RecoveryPreview:
    recoverer, view = conn.recoverer, conn.view
    found = await recoverer.plan(gid, conn.record(gid), conn.offline_replicas)
    outcomes = (
        None if view is None else await recoverer.predict_lost_shards(conn.client, view, found)
    )
    lost = None if found.survivors else await _abandon_losses(conn, gid)
    return RecoveryPreview(found, outcomes, await recoverer.missed_configs(found), lost)


async def _abandon_losses(conn: ReachableCluster, gid: int) -> ShardLosses | None:
    """Return the losses from abandoning a group with no survivor, or None if they are unknown."""
    if conn.view is None or gid == CONTROLLER:
        return None
    try:
        return await conn.procedure.stable_losses(conn.client, conn.view, gid)
    except GroupUnavailable as error:
        note(f"cannot determine what would be lost: {error}")
        return None


def _format_plan(planned: RecoveryPreview) -> list[str]:
    """Format a recovery plan. The last line gives the next command to run."""
    found, outcomes, missed, lost = planned
    lines = describe_assessment(found)
    choice = found.choice
    if missed is not None:
        lines[-1:-1] = controller_history.describe_missed_changes(missed)
    if outcomes is not None:
        lines[-1:-1] = lost_shards.describe_shard_outcomes(outcomes)
    elif choice is not None and not found.alive and found.gid != CONTROLLER:
        lines[-1:-1] = [
            f"UNKNOWN: {choice.node} did not report the state of its shards; some may be reset "
            "to empty"
        ]
    if lost is not None:
        lines[-1:-1] = _describe_losses(found.gid, lost)
    return lines


def _preview_as_json(planned: RecoveryPreview) -> dict[str, Any]:
    _, outcomes, missed, lost = planned
    if lost is not None:
        return _losses_as_json(lost)
    if missed is not None:
        return {
            "stands_at": missed.at_config,
            "config": missed.newest,
            "missing_configs": list(missed.unavailable),
        }
    if outcomes is None:
        return {}
    return {
        "stands_at": outcomes.at_config,
        "config": outcomes.newest,
        "begin_anew": [_forgotten_as_json(one) for one in outcomes.emptied],
        "may_begin_anew": [
            {**_forgotten_as_json(one), "unheard": group} for one, group in outcomes.unsure
        ],
    }


def _describe_losses(gid: int, lost: ShardLosses) -> list[str]:
    """Describe what is lost and what is kept when a group is abandoned."""
    lines = [f"lost and reset to empty: shards {format_ranges(lost.lost)}"]
    lines += [f"kept: shard {shard} on group {holder}" for shard, holder in lost.kept]
    lines += [
        f"MAY BE LOST: writes that group {gid} accepted for shard {shard} after group {holder} "
        "froze it"
        for shard, holder in lost.stale
    ]
    lines += [
        f"still held by group {holder} but cannot be kept: shard {shard}"
        for shard, holder in lost.at_previous_owner
    ]
    return lines


def _losses_as_json(lost: ShardLosses) -> dict[str, Any]:
    return {
        "lost": list(lost.lost),
        "kept": {str(shard): holder for shard, holder in lost.kept},
        "may_lack_writes": [shard for shard, _ in lost.stale],
        "held_and_lost": {str(shard): holder for shard, holder in lost.at_previous_owner},
    }


def _forgotten_as_json(one: ForgottenShard) -> dict[str, int]:
    return {"shard": one.shard, "config": one.number, "from": one.source}


def _as_json(found: Assessment) -> dict[str, Any]:
    return {
        "gid": found.gid,
        "alive": found.alive,
        "commit": found.commit,
        "choice": None if found.choice is None else found.choice.node,
        "kept_to": None if found.choice is None else found.choice.last_index,
        "acknowledged_may_be_gone": not found.safe,
        "former": found.former,
        "silent": list(found.silent),
        "left": [
            {
                "node": one.node,
                "uuid": one.uuid.hex(),
                "replica": one.replica,
                "index": one.last_index,
                "term": one.last_term,
                "commit": one.commit,
                "runs": one.is_running,
            }
            for one in found.survivors
        ],
    }
