"""The `admin.past` RPC: an empty request, answered with a node's recent load."""

from typing import Final, NamedTuple

from shardkv.protocol.admin import NodeLoad

PAST: Final = "admin.past"


class LoadSample(NamedTuple):
    """A node's numbers at the end of a step."""

    ago: int  # how many steps
    load: NodeLoad


class LoadSamples(NamedTuple):
    """What a node has noted, the oldest first."""

    notes: tuple[LoadSample, ...]
