"""The `admin.past` RPC: an empty request, answered with a node's recent load."""

from typing import Final, NamedTuple

from shardkv.protocol.admin import NodeLoad

LOAD_HISTORY: Final = "admin.past"


class LoadSample(NamedTuple):
    """A node's load counters at the end of one sampling interval."""

    ago: int  # age in sampling intervals
    load: NodeLoad


class LoadSamples(NamedTuple):
    """A node's recorded samples, oldest first."""

    samples: tuple[LoadSample, ...]
