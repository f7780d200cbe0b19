"""Each node's share of the shards, for `status` and the web UI. This module performs no I/O."""

from collections.abc import Mapping
from math import ceil
from typing import Any, NamedTuple

from shardctrler.setting_types import NodeState
from shardctrler.settings import state_of
from shardctrler.types import CONTROLLER, View
from shardkv.diagnosis.migration_events import ShardMove, moves_of, newest_replica, unfinished_moves
from shardkv.protocol.admin import ShardStatus, Statuses
from shardkv.protocol.monitoring import NodeReport


class Share(NamedTuple):
    """The shards of all groups in which a node votes."""

    shards: int
    ratio: float | None  # to an equal share; None if the node is not meant to have one


def node_shares(view: View | None, seen: Statuses) -> dict[str, Share]:
    """Return the share of each registered node, including those that do not respond.

    An equal share is the mean over the active nodes and the others that still hold shards. A
    migrating shard counts for its source until its destination serves it.
    """
    if view is None:
        return {}
    held = {str(node): 0 for node in view.directory.nodes}
    gids = sorted({*view.config.groups, *view.config.departed} - {CONTROLLER})
    replicas = {gid: newest_replica(gid, seen) for gid in gids}
    known = [shard for replica in replicas.values() if replica for shard in replica.shards]
    served = {shard.shard for shard in known if shard.phase in ("serving", "moving")}
    for gid, replica in replicas.items():
        if replica is None:
            nodes = [str(member.node) for member in view.members(gid)]
            shards = len(view.config.shards_of(gid))
        else:
            nodes = [voter.node for voter in replica.voters]
            shards = sum(
                shard.shard not in served if shard.phase == "leaving" else shard.phase != "arriving"
                for shard in replica.shards
            )
        for node in nodes:
            held[node] = held.get(node, 0) + shards
    counted = [n for n in held if held[n] or state_of(view.directory, n) is NodeState.ACTIVE]
    total = sum(held.values())
    return {
        node: Share(shards, shards * len(counted) / total if total and node in counted else None)
        for node, shards in held.items()
    }


def share_json(share: Share | None, report: NodeReport | None) -> dict[str, Any]:
    """Return a node's share, disk usage and move budget, with nulls for what is unknown."""
    disk = None if report is None else report.space
    return {
        "shards": share and share.shards,
        "share": None if share is None or share.ratio is None else round(share.ratio, 2),
        "disk_used_percent": disk and disk.used_percent,
        "disk_total_bytes": disk and disk.total_bytes,
        "move_budget_percent": report and report.moves.budget_percent,
    }


def migration_json(
    view: View | None, seen: Statuses, progress: Mapping[str, NodeReport]
) -> dict[str, Any] | None:
    """Return the progress of the newest configuration's migration, or None if it has finished."""
    if view is None:
        return None
    moves = moves_of(view.config)
    unfinished = unfinished_moves(view.config.number, moves, seen)
    # Without any reply from a destination, only the source shows whether the shard has left.
    gids = sorted({gid for move in unfinished for gid in (move.source, move.destination)})
    replicas = {gid: newest_replica(gid, seen) for gid in gids}
    left = sum(
        replicas[move.destination] is not None
        or (
            (source := replicas[move.source]) is not None
            and any(shard.shard == move.shard for shard in source.shards)
        )
        for move in unfinished
    )
    if not left:
        return None
    return {
        "config": view.config.number,
        "shards": len(moves),
        "arrived": len(moves) - left,
        "seconds_left": _seconds_left(unfinished, progress),
    }


def _seconds_left(
    unfinished: Mapping[ShardMove, ShardStatus | None], progress: Mapping[str, NodeReport]
) -> int | None:
    """Estimate how long the slowest destination needs, or return None without evidence for each.

    Only leaders report, so a source without a quorum has no sizes, and a destination no rate.
    """
    sizes = dict(size for one in progress.values() for size in one.moves.outgoing)
    inflows = {gid: inflow for one in progress.values() for gid, *inflow in one.moves.incoming}
    if any(status is None or move.shard not in sizes for move, status in unfinished.items()):
        return None
    longest = 0
    for gid in sorted({move.destination for move in unfinished}):
        received, rate = inflows.get(gid, (0, 0))
        left = sum(sizes[move.shard] for move in unfinished if move.destination == gid) - received
        if not rate or left <= 0:  # It is stalled, or the shards are larger than estimated.
            return None
        longest = max(longest, ceil(left / rate))
    return longest
