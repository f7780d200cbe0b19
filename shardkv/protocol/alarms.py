"""The `admin.troubles` RPC, which returns a node's alarms for `shardkv status`.

Each alarm is one sentence about a problem that no other RPC reports. The request is empty and the
reply is `Alarms`. Older nodes reject the RPC, and callers continue without it.
"""

from typing import Final, NamedTuple

ALARMS: Final = "admin.troubles"


class Alarms(NamedTuple):
    """Alarms about divergent replicas and about other processes that use this node's name.

    See `verify/scrubber.py` and `node/duplicate_nodes.py`.
    """

    messages: tuple[str, ...]
    warnings: tuple[str, ...] = ()
    """Problems that leave the cluster healthy, such as a reached connection limit."""
