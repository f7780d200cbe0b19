"""Detects `write_quorum` settings that differ between nodes or that a group cannot meet."""

from collections.abc import Mapping

from shardkv.diagnosis.survey import Survey
from shardkv.protocol.admin import leaders_of
from shardkv.protocol.backup import NodeSettings


def write_quorum_mismatches(found: Survey, settings: Mapping[str, NodeSettings]) -> list[str]:
    """Return a warning for each write quorum below another node's or above a group's size.

    Args:
        settings: The settings that differ from their defaults, by client address.
    """
    quorums = {
        name: int(dict(settings[status.client].items).get("write_quorum", ("0",))[0])
        for name, status in found.seen.items()
        if status is not None and status.client in settings
    }
    voters = max([len(group.voters) for _, group in leaders_of(found.seen)], default=0)
    highest = max([quorum or voters for quorum in quorums.values()], default=0)
    unreachable = [
        f"write_quorum is {quorum}, above the number of voters of group {group.gid} "
        f"({len(group.voters)}), so writes with consistency all fail; lower it or add replicas"
        for _, group in leaders_of(found.seen)
        if group.shards
        and (quorum := max(quorums.get(one.node, 0) for one in group.voters)) > len(group.voters)
    ]
    return unreachable + [
        f"write_quorum is {quorum} on {name}, but another node requires {highest}; a write with "
        f"consistency all can succeed on fewer than {highest} replicas while {name} leads its group"
        for name, quorum in quorums.items()
        if 0 < quorum < highest
    ]
