"""Detects nodes with different `write_quorum` settings, whose effect depends on who leads."""

from collections.abc import Mapping

from shardkv.diagnosis.survey import Survey
from shardkv.protocol.backup import NodeSettings


def write_quorum_mismatches(found: Survey, settings: Mapping[str, NodeSettings]) -> list[str]:
    """Return a warning for each node whose write quorum is lower than that of another node.

    Args:
        settings: The settings that differ from their defaults, by client address.
    """
    quorums = {
        name: int(dict(settings[status.client].items).get("write_quorum", ("0",))[0])
        for name, status in found.seen.items()
        if status is not None and status.client in settings
    }
    highest = max(quorums.values(), default=0)
    return [
        f"write_quorum is {quorum} on {name}, but {highest} on another node; a write with "
        f"consistency all can succeed on fewer than {highest} replicas while {name} leads its group"
        for name, quorum in quorums.items()
        if quorum < highest
    ]
