"""`shardkv ctl join`, `leave`, `move`, `query`, `copies`, `growth` and `move-budget`."""

from typing import Any

import click

from raft.core.membership import VOTERS_MAX
from raft.types import GroupId
from shardctrler.commands import Change, Leave, Move
from shardctrler.setting_types import ReplicationFactors
from shardctrler.settings import auto_grow_enabled, replication_factors_in
from shardctrler.types import CONTROLLER, ConfigNumber, ShardConfig, ShardId, View
from shardkv.cli.connection import (
    ClusterConnection,
    on_cluster,
)
from shardkv.cli.examples import cli_command
from shardkv.cli.failures import incomplete
from shardkv.cli.options import Switch
from shardkv.cli.output import note
from shardkv.cli.request import (
    BoundedInt,
    ParsedType,
    dry_run_option,
    few_copies_option,
    print_result,
)
from shardkv.cluster.admin import configuration
from shardkv.cluster.admin.bootstrap import GroupSpec
from shardkv.cluster.admin.configuration import GID_MAX
from shardkv.diagnosis.replication import desired_replication
from shardkv.diagnosis.survey import addresses_of, call_all
from shardkv.protocol.admin import leader_of
from shardkv.protocol.monitoring import REPORT, SET_MOVE_BUDGET, NodeReport, SetMoveBudget
from shardkv.util.text import counted, group_name, quoted


class _GroupSpecType(ParsedType[GroupSpec]):
    name = "group"

    def parse(self, text: str) -> GroupSpec:
        try:
            return configuration.parse_group(text)
        except ValueError as error:
            raise ValueError(f"{quoted(text)} {error}") from error


_dry_run_option = dry_run_option("Show which shards would move")


@cli_command(
    "shardkv ctl join 3=n4,n5,n6",
    "shardkv ctl join 3=n4,n5,n6 --dry-run",
)
@click.argument(
    "groups", nargs=-1, required=True, type=_GroupSpecType(), metavar="GID=NODE,NODE,..."
)
@_dry_run_option
@few_copies_option
@on_cluster()
async def join(
    conn: ClusterConnection, groups: tuple[GroupSpec, ...], dry_run: bool, few_copies: bool
) -> None:
    """Add groups to the configuration and rebalance shards onto them.

    A group that does not exist yet is created on the given nodes. Use three nodes, so that no shard
    depends on a single disk.

    Each new group takes an equal share of the shards from the groups that have the most. No shard
    moves between the other groups. `status` shows the progress. If the command is interrupted, run
    it again to finish.
    """
    if not dry_run:
        conn.require_operator()
    await conn.wait_for_nodes([node for group in groups for node in group.nodes])
    if dry_run:
        view = await conn.controller.newest()
        await _preview(conn, view, configuration.preview_join(view, groups, few_copies=few_copies))
        return
    number = await configuration.join_groups(
        conn.controller,
        conn.transport,
        groups,
        few_copies=few_copies,
        deadline=conn.deadline,
        progress=note,
    )
    _print_number(conn, number)


@cli_command(
    "shardkv ctl leave 1",
    "shardkv ctl leave 1 --dry-run",
)
@click.argument("gids", nargs=-1, required=True, type=BoundedInt(0, GID_MAX), metavar="GID...")
@_dry_run_option
@on_cluster()
async def leave(conn: ClusterConnection, gids: tuple[int, ...], dry_run: bool) -> None:
    """Remove groups from the configuration and migrate their shards to the remaining groups.

    The nodes keep running a group until its shards have migrated. The group can join again later.
    The command fails if a group that would receive shards has no leader.
    """
    view = await conn.controller.newest()
    change = Leave(tuple(configuration.remaining_groups(gids, view)))
    if dry_run:
        await _preview(conn, view, change)
    elif change.gids:
        await _reassign(conn, change)
    else:  # This may be a retry after a lost reply.
        note("nothing to do: the groups have already left")
        _print_number(conn, view.config.number)


@cli_command(
    "shardkv ctl move 17 2",
    "shardkv ctl move 17 2 --dry-run",
)
@click.argument("shard", type=BoundedInt(0, 2**31 - 1))
@click.argument("gid", type=BoundedInt(0, GID_MAX))
@_dry_run_option
@on_cluster()
async def move(conn: ClusterConnection, shard: int, gid: int, dry_run: bool) -> None:
    """Assign one shard to a group, which must have a leader.

    A later join, leave or rebalancing may move the shard again.
    """
    change = Move(ShardId(shard), GroupId(gid))
    if dry_run:
        await _preview(conn, await conn.controller.newest(), change)
    else:
        await _reassign(conn, change)


@cli_command(
    "shardkv ctl query",
    "shardkv ctl query 3 --json",
)
@click.argument("number", required=False, type=BoundedInt(0, 2**63 - 1))
@on_cluster()
async def query(conn: ClusterConnection, number: int | None) -> None:
    """Show which group owns each shard, in the latest configuration or in configuration NUMBER."""
    if number is None:
        config = configuration.config_with_current_members(await conn.controller.newest())
    else:
        config = await conn.controller.config(ConfigNumber(number))
    print_result(conn.request, _as_json(config), _as_lines(config))


async def _reassign(conn: ClusterConnection, change: Change) -> None:
    number = await configuration.reassign_shards(
        conn.controller, conn.transport, change, deadline=conn.deadline, progress=note
    )
    _print_number(conn, number)


async def _preview(conn: ClusterConnection, view: View, change: Change) -> None:
    """Print the effect of a change, or fail if it would be rejected."""
    preview = await configuration.preview_change(conn.transport, view, change)
    for warning in preview["warnings"] + preview["waiting"]:
        note(f"warning: {warning}")
    before, after = view.config, configuration.preview_config(view, change)
    if after.number == before.number:
        lines = [f"config {before.number}: no changes needed"]
    else:
        lines = [f"config {after.number} would have {len(after.groups)} groups"]
    lines += [
        f"shards {format_ranges(shards)}: from {_group_name(old)} to {_group_name(new)}"
        for (old, new), shards in configuration.shard_moves(before, after).items()
    ]
    print_result(conn.request, preview, lines)


def _group_name(gid: GroupId) -> str:
    return f"group {gid}" if gid else "no group"


def _print_number(conn: ClusterConnection, number: int) -> None:
    print_result(conn.request, {"config": number}, f"config {number}\n")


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


def _as_lines(config: ShardConfig) -> list[str]:
    lines = [f"config {config.number}: {len(config.shards)} shards, {len(config.groups)} groups"]
    for gid, group in config.groups.items():
        nodes = ",".join(str(member.node) for member in group.members)
        lines.append(f"group {gid} on {nodes}: shards {format_ranges(config.shards_of(gid))}")
    parked = config.shards_of(GroupId(0))
    if parked:
        lines.append(f"no group: shards {format_ranges(parked)}")
    return lines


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


@cli_command(
    "shardkv ctl copies                 # show current and desired replica counts",
    "shardkv ctl copies 3               # set it for all groups and the controller",
    "shardkv ctl copies 1 --group 5     # override it for group 5",
)
@click.argument("number", required=False, type=BoundedInt(1, VOTERS_MAX))
@click.option(
    "--group", type=BoundedInt(0, GID_MAX), metavar="GID", help="Apply only to this group."
)
@dry_run_option("Show the resulting replication factors")
@on_cluster(sets="number")
async def copies(
    conn: ClusterConnection, number: int | None, group: int | None, dry_run: bool
) -> None:
    """Show or set the replication factor.

    The cluster stores NUMBER and adds replicas automatically as soon as enough nodes are available.
    Without --group, NUMBER applies to every group and replaces any per-group overrides. Lowering it
    never removes a replica; use `remove-replica` for that.
    """
    if number is not None and not dry_run:
        await conn.controller.set_replication_factor(
            lambda current: updated_replication_factors(current, number, group)
        )
    view = await conn.controller.newest()
    if number is None:
        factors = desired_replication(view.directory)
    else:  # the new value, even in a dry run
        factors = updated_replication_factors(replication_factors_in(view.directory), number, group)
    seen = (await conn.survey()).seen
    groups, lines = {}, []
    for gid in [gid for gid in (CONTROLLER, *view.config.groups) if group in (None, gid)]:
        leader, desired = leader_of(gid, seen), factors.of(gid)
        count = len(leader[1].voters) if leader is not None else None
        groups[str(gid)] = {"copies": count, "wished": desired}
        has = "no leader" if count is None else counted(count, "replica")
        lines.append(f"{group_name(gid)} has {has}, replication factor {desired or 'not set'}")
    print_result(conn.request, {"wished": factors.default, "groups": groups}, lines)


def updated_replication_factors(
    factors: ReplicationFactors, number: int, group: int | None
) -> ReplicationFactors:
    """Return the replication factors after setting `number` for one group, or for all if None."""
    if group is None:
        return ReplicationFactors(number)
    return factors._replace(overrides={**factors.overrides, group: number})


@cli_command(
    "shardkv ctl growth            # show the current mode",
    "shardkv ctl growth auto       # every node gets its share of the data",
    "shardkv ctl growth off        # stop rebalancing replicas and shards",
)
@click.argument("when", required=False, type=Switch(on="auto", off="off"))
@dry_run_option("Show the resulting mode")
@on_cluster(sets="when")
async def growth(conn: ClusterConnection, when: str | None, dry_run: bool) -> None:
    """Show or set the automatic rebalancing mode.

    In `auto` mode, the cluster creates groups and moves replicas until every node has its share,
    moves shards off a node that keeps having too much load or data, and moves apart the replicas of
    a group that share a failure domain. Cordoned, draining and drained nodes receive nothing.

    `off` stops all of this. A migration that has started still finishes, and repairs, drains and
    leader placement continue.

    A new cluster starts in `auto` mode. `ctl plan` shows the imbalance and the next step.
    """
    if when is not None and not dry_run:
        await conn.controller.set_auto_grow(when == "auto")
    directory = (await conn.controller.newest()).directory
    mode = when or ("auto" if auto_grow_enabled(directory) else "off")
    print_result(conn.request, {"growth": mode}, [mode])


class _Percent(BoundedInt):
    """A percentage, such as `60` or `60%`."""

    def parse(self, text: str) -> int:
        return super().parse(text.removesuffix("%"))


@cli_command(
    "shardkv ctl move-budget       # show each node's budget",
    "shardkv ctl move-budget 60    # move data faster, at the cost of latency",
)
@click.argument("percent", required=False, type=_Percent(1, 100))
@dry_run_option("Show the current budgets")
@on_cluster(sets="percent")
async def move_budget(conn: ClusterConnection, percent: int | None, dry_run: bool) -> None:
    """Show or set the PERCENT of its time that a busy node may spend on moving data.

    The default is 15. A new value applies at once, but is not stored: a node that restarts or joins
    later uses the default. Exits with status 3, and names the nodes, if some did not confirm.
    """
    if percent is not None:
        conn.require_operator()
    change = () if percent is None or dry_run else SetMoveBudget(percent)
    found = await conn.survey()
    nodes, method = addresses_of(found.seen), SET_MOVE_BUDGET if change else REPORT
    replies = await call_all(
        conn.transport, [*nodes.values()], method, NodeReport, conn.request.timeout, change
    )
    budgets, errors = {}, []
    for node, reply in {
        **{node: replies[at] for node, at in nodes.items()},
        **found.silent,
    }.items():
        if isinstance(reply, NodeReport):
            budgets[node] = reply.moves.budget_percent
        else:
            errors.append(f"{node} ({reply})")
    lines = [f"{node}: {budget}%" for node, budget in budgets.items()]
    print_result(conn.request, {"move_budget_percent": budgets}, lines)
    if errors:
        raise incomplete(f"not confirmed by {', '.join(errors)}")
