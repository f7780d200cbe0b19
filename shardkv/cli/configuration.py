"""`shardkv ctl join`, `leave`, `move`, `query`, `copies`, `growth` and `move-budget`."""

import asyncio
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import click

from labrpc.errors import RpcError
from raft.core.membership import VOTERS_MAX
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.commands import Change, Leave, Move
from shardctrler.setting_types import ReplicationFactors
from shardctrler.settings import auto_grow_enabled, replication_factors_in
from shardctrler.types import CONTROLLER, ConfigNumber, ShardConfig, ShardId, View
from shardkv.cli.connection import connect_cluster, connect_controller
from shardkv.cli.failures import Exit, Failure
from shardkv.cli.options import Switch
from shardkv.cli.request import (
    BoundedInt,
    ParsedType,
    Request,
    cluster_options,
    dry_run_option,
    few_copies_option,
    print_json,
    print_progress,
    print_result,
    run,
)
from shardkv.cluster.admin import configuration
from shardkv.cluster.admin.bootstrap import GroupSpec
from shardkv.cluster.admin.configuration import GID_MAX
from shardkv.cluster.admin.registration import wait_until_registered
from shardkv.diagnosis.replication import desired_replication
from shardkv.diagnosis.survey import call_all
from shardkv.protocol.admin import leader_of
from shardkv.protocol.monitoring import REPORT, SET_MOVE_BUDGET, NodeReport, SetMoveBudget
from shardkv.util.text import group_name, plural, quoted


class _GroupSpecType(ParsedType[GroupSpec]):
    name = "group"

    def parse(self, text: str) -> GroupSpec:
        try:
            return configuration.parse_group(text)
        except ValueError as error:
            raise ValueError(f"{quoted(text)} {error}") from error


_dry_run_option = dry_run_option("Show which shards would move")


@click.command(
    epilog="""\b
Examples:
  shardkv ctl join 3=n4,n5,n6
  shardkv ctl join 3=n4,n5,n6 --dry-run
"""
)
@click.argument(
    "groups", nargs=-1, required=True, type=_GroupSpecType(), metavar="GID=NODE,NODE,..."
)
@_dry_run_option
@few_copies_option
@cluster_options
def join(request: Request, groups: tuple[GroupSpec, ...], dry_run: bool, few_copies: bool) -> None:
    """Add groups to the configuration and rebalance shards onto them.

    A group that does not exist yet is created on the given nodes. Use three nodes, so that no shard
    depends on a single disk.

    Each new group takes an equal share of the shards from the groups that have the most. No shard
    moves between the other groups. `status` shows the progress. If the command is interrupted, run
    it again to finish.
    """
    nodes = [node for group in groups for node in group.nodes]
    if dry_run:
        change = partial(configuration.preview_join, specs=groups, few_copies=few_copies)
        _preview(request, change, nodes)
        return

    async def work() -> ConfigNumber:
        deadline = asyncio.get_running_loop().time() + request.timeout
        async with connect_controller(request, "ctl") as (client, conn):
            conn.require_operator()
            await _wait_for_nodes(request, client, nodes)
            return await configuration.join_groups(
                client,
                conn.transport,
                groups,
                few_copies=few_copies,
                deadline=deadline,
                progress=partial(print_progress, "join"),
            )

    _print_number(request, run(work(), write=True))


@click.command(
    epilog="""\b
Examples:
  shardkv ctl leave 1
  shardkv ctl leave 1 --dry-run
"""
)
@click.argument("gids", nargs=-1, required=True, type=BoundedInt(0, GID_MAX), metavar="GID...")
@_dry_run_option
@cluster_options
def leave(request: Request, gids: tuple[int, ...], dry_run: bool) -> None:
    """Remove groups from the configuration and migrate their shards to the remaining groups.

    The nodes keep running a group until its shards have migrated. The group can join again later.
    """
    if dry_run:
        _preview(request, lambda view: Leave(tuple(configuration.remaining_groups(gids, view))))
        return

    async def work() -> ConfigNumber:
        async with connect_controller(request, "ctl") as (client, _):
            deadline = asyncio.get_running_loop().time() + request.timeout
            return await configuration.remove_groups(
                client, gids, deadline=deadline, progress=partial(print_progress, "leave")
            )

    _print_number(request, run(work(), write=True))


@click.command(
    epilog="""\b
Examples:
  shardkv ctl move 17 2
  shardkv ctl move 17 2 --dry-run
"""
)
@click.argument("shard", type=BoundedInt(0, 2**31 - 1))
@click.argument("gid", type=BoundedInt(0, GID_MAX))
@_dry_run_option
@cluster_options
def move(request: Request, shard: int, gid: int, dry_run: bool) -> None:
    """Assign one shard to a group. A later join, leave or rebalancing may move it again."""
    if dry_run:
        _preview(request, lambda _: Move(ShardId(shard), GroupId(gid)))
        return

    async def work() -> ConfigNumber:
        async with connect_controller(request, "ctl") as (client, _):
            return await client.move(ShardId(shard), GroupId(gid), timeout=request.timeout)

    _print_number(request, run(work(), write=True))


@click.command(
    epilog="""\b
Examples:
  shardkv ctl query
  shardkv ctl query 3 --json
"""
)
@click.argument("number", required=False, type=BoundedInt(0, 2**63 - 1))
@cluster_options
def query(request: Request, number: int | None) -> None:
    """Show which group owns each shard, in the latest configuration or in configuration NUMBER."""

    async def work() -> ShardConfig:
        async with connect_controller(request, "ctl") as (client, _):
            if number is not None:
                return await client.config(ConfigNumber(number), timeout=request.timeout)
            return configuration.config_with_current_members(
                await client.newest(timeout=request.timeout)
            )

    config = run(work())
    print_result(request, _as_json(config), _as_text(config))


async def _wait_for_nodes(request: Request, client: ControllerClient, nodes: Sequence[str]) -> None:
    progress = partial(print_progress, "join")
    await wait_until_registered(
        client,
        nodes,
        timeout=request.timeout,
        seconds=request.registration_seconds,
        progress=progress,
    )


def _preview(request: Request, change: Callable[[View], Change], nodes: Sequence[str] = ()) -> None:
    """Print the effect of a change, or fail if the controller would reject it."""

    async def work() -> tuple[ShardConfig, ShardConfig]:
        async with connect_controller(request, "ctl") as (client, _):
            await _wait_for_nodes(request, client, nodes)
            view = await client.newest(timeout=request.timeout)
            return view.config, configuration.preview_config(view, change(view))

    before, after = run(work())
    moved = configuration.shard_moves(before, after)
    if request.as_json:
        pairs = [
            {"from": old, "to": new, "shards": list(shards)} for (old, new), shards in moved.items()
        ]
        print_json({"dry_run": True, "config": after.number, "moves": pairs})
        return
    if after.number == before.number:
        sys.stdout.write(f"config {before.number}: no changes needed\n")
        return
    lines = [f"config {after.number} would have {len(after.groups)} groups"]
    lines += [
        f"shards {format_ranges(shards)}: from {_group_name(old)} to {_group_name(new)}"
        for (old, new), shards in moved.items()
    ]
    sys.stdout.write("\n".join(lines) + "\n")


def _group_name(gid: GroupId) -> str:
    return f"group {gid}" if gid else "no group"


def _print_number(request: Request, number: int) -> None:
    print_result(request, {"config": number}, f"config {number}\n")


def _as_json(config: ShardConfig) -> dict[str, Any]:
    return {
        "config": config.number,
        "shards": list(config.shards),
        "groups": {
            str(gid): {
                "uuid": group.uuid.hex(),
                "nodes": [str(member.node) for member in group.members],
                "shards": list(config.shards_of(gid)),
            }
            for gid, group in config.groups.items()
        },
    }


def _as_text(config: ShardConfig) -> str:
    lines = [f"config {config.number}: {len(config.shards)} shards, {len(config.groups)} groups"]
    for gid, group in config.groups.items():
        nodes = ",".join(str(member.node) for member in group.members)
        lines.append(f"group {gid} on {nodes}: shards {format_ranges(config.shards_of(gid))}")
    parked = config.shards_of(GroupId(0))
    if parked:
        lines.append(f"no group: shards {format_ranges(parked)}")
    return "\n".join(lines) + "\n"


def format_ranges(numbers: tuple[int, ...]) -> str:
    """Format ascending numbers as ranges, such as `0-3 7 9-10`, or `none` if there are none."""
    parts: list[list[int]] = []
    for number in numbers:
        if parts and parts[-1][1] + 1 == number:
            parts[-1][1] = number
        else:
            parts.append([number, number])
    words = [str(lo) if lo == hi else f"{lo}-{hi}" for lo, hi in parts]
    return " ".join(words) or "none"


@click.command(
    epilog="""\b
Examples:
  shardkv ctl copies                 # show current and desired replica counts
  shardkv ctl copies 3               # set it for all groups and the controller
  shardkv ctl copies 1 --group 5     # override it for group 5
"""
)
@click.argument("number", required=False, type=BoundedInt(1, VOTERS_MAX))
@click.option(
    "--group", type=BoundedInt(0, GID_MAX), metavar="GID", help="Apply only to this group."
)
@dry_run_option("Show the resulting replication factors")
@cluster_options
def copies(request: Request, number: int | None, group: int | None, dry_run: bool) -> None:
    """Show or set the replication factor.

    The cluster stores NUMBER and adds replicas automatically as soon as enough nodes are available.
    Without --group, NUMBER applies to every group and replaces any per-group overrides. Lowering it
    never removes a replica; use `remove-replica` for that.
    """

    async def work() -> tuple[ReplicationFactors, dict[int, int | None]]:
        async with connect_controller(request, "ctl") as (client, conn):
            if number is not None and not dry_run:
                await client.set_replication_factor(
                    lambda current: updated_replication_factors(current, number, group),
                    timeout=request.timeout,
                )
            view = await client.newest(timeout=request.timeout)
            if number is None:
                factors = desired_replication(view.directory)
            else:
                factors = updated_replication_factors(
                    replication_factors_in(view.directory), number, group
                )  # the new value, even in a dry run
            seen = (await conn.survey()).seen
            gids = [gid for gid in (CONTROLLER, *view.config.groups) if group in (None, gid)]
            leaders = {int(gid): leader_of(gid, seen) for gid in gids}
            return factors, {
                gid: len(found[1].voters) if found is not None else None
                for gid, found in leaders.items()
            }

    factors, voter_counts = run(work(), write=number is not None and not dry_run)
    if request.as_json:
        groups = {
            str(gid): {"copies": n, "wished": factors.of(gid)} for gid, n in voter_counts.items()
        }
        print_json({"wished": factors.default, "groups": groups})
        return
    for gid, count in voter_counts.items():
        desired = factors.of(gid)
        has = "has no leader" if count is None else f"has {count} {plural('replica', count)}"
        words = f"replication factor {desired}" if desired else "replication factor not set"
        sys.stdout.write(f"{group_name(gid)} {has}, {words}\n")


def updated_replication_factors(
    factors: ReplicationFactors, number: int, group: int | None
) -> ReplicationFactors:
    """Return the replication factors after setting `number` for one group, or for all if None."""
    if group is None:
        return ReplicationFactors(number)
    return factors._replace(overrides={**factors.overrides, group: number})


@click.command(
    epilog="""\b
Examples:
  shardkv ctl growth            # show the current mode
  shardkv ctl growth auto       # every node gets its share of the data
  shardkv ctl growth off        # stop rebalancing replicas and shards
"""
)
@click.argument("when", required=False, type=Switch(on="auto", off="off"))
@dry_run_option("Show the resulting mode")
@cluster_options
def growth(request: Request, when: str | None, dry_run: bool) -> None:
    """Show or set the automatic rebalancing mode.

    In `auto` mode, the cluster creates groups and moves replicas until every node has its share,
    moves shards off a node that keeps having too much load or data, and moves apart the replicas of
    a group that share a failure domain. Cordoned, draining and drained nodes receive nothing.

    `off` stops all of this. A migration that has started still finishes, and repairs, drains and
    leader placement continue.

    The default is `auto`, except in clusters bootstrapped by version 0.1.0 or 0.2.0. `ctl plan`
    shows the imbalance and the next step.
    """

    async def work() -> bool:
        async with connect_controller(request, "ctl") as (client, _):
            if when is not None and not dry_run:
                await client.set_auto_grow(when == "auto", timeout=request.timeout)
            view = await client.newest(timeout=request.timeout)
            return auto_grow_enabled(view.directory) if when is None else when == "auto"

    mode = "auto" if run(work(), write=when is not None and not dry_run) else "off"
    print_result(request, {"growth": mode}, f"{mode}\n")


class _Percent(BoundedInt):
    """A percentage, such as `60` or `60%`."""

    def parse(self, text: str) -> int:
        return super().parse(text.removesuffix("%"))


@click.command(
    epilog="""\b
Examples:
  shardkv ctl move-budget       # show each node's budget
  shardkv ctl move-budget 60    # move data faster, at the cost of latency
"""
)
@click.argument("percent", required=False, type=_Percent(1, 100))
@dry_run_option("Show the current budgets")
@cluster_options
def move_budget(request: Request, percent: int | None, dry_run: bool) -> None:
    """Show or set the PERCENT of its time that a busy node may spend on moving data.

    The default is 15. A new value applies at once, but is not stored: a node that restarts or joins
    later uses the default. Exits with status 3, and names the nodes, if some did not confirm.
    """
    change = () if percent is None or dry_run else SetMoveBudget(percent)

    async def work() -> dict[str, NodeReport | RpcError]:
        async with connect_cluster(request, "ctl") as conn:
            if percent is not None:
                conn.require_operator()
            found = await conn.survey()
            nodes = {status.client: node for node, status in found.seen.items() if status}
            method = SET_MOVE_BUDGET if change else REPORT
            replies = await call_all(
                conn.transport, list(nodes), method, NodeReport, request.timeout, change
            )
            return {nodes[at]: reply for at, reply in replies.items()} | dict(found.silent)

    budgets, errors = {}, []
    for node, reply in run(work(), write=bool(change)).items():
        if isinstance(reply, NodeReport):
            budgets[node] = reply.moves.budget_percent
        else:
            errors.append(f"{node} ({reply})")
    text = "".join(f"{node}: {budget}%\n" for node, budget in budgets.items())
    print_result(request, {"move_budget_percent": budgets}, text)
    if errors:
        raise Failure(Exit.UNKNOWN, f"not confirmed by {', '.join(errors)}", "Unavailable")
