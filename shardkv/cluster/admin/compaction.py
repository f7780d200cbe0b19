"""Asks nodes to compact their databases, for `shardkv ctl compact` and `POST /cluster/compact`."""

from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, NamedTuple

from labrpc.errors import RpcError, Unknown
from labrpc.transport import Transport
from shardkv.cluster.admin.operator import UnknownNode
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.protocol.admin import COMPACT, BadAdmin, Compacted


class NodeCompaction(NamedTuple):
    """The outcome for one node."""

    node: str
    sizes: Compacted | None
    """None if the node did not report a result."""
    error: str
    """Why the node was not compacted completely, or "" if it was."""


async def compact_nodes(
    transport: Transport, addresses: Mapping[str, str], nodes: Sequence[str], seconds: float
) -> AsyncIterator[NodeCompaction]:
    """Compact nodes and yield each outcome. A node that fails does not stop the others.

    The nodes take turns, so that a group never has more than one replica with a busy disk.

    Args:
        addresses: The client address of every node in the cluster.
        nodes: The nodes to compact, or none for all of them.
        seconds: How long to wait for each node.

    Raises:
        UnknownNode: One of `nodes` is not in the cluster. No node was compacted.
    """
    known = sorted(addresses, key=lambda node: (len(node), node))
    for node in nodes:
        if node not in addresses:
            raise UnknownNode(node, known)
    for node in dict.fromkeys(nodes or known):
        try:
            sizes = await call_node(transport, addresses[node], COMPACT, Compacted, seconds=seconds)
        except (RpcError, BadAdmin) as error:
            yield NodeCompaction(node, None, _describe_error(error))
        else:
            yield NodeCompaction(node, sizes, sizes.incomplete)


def _describe_error(error: Exception) -> str:
    if isinstance(error, Unknown):
        return f"no result ({error}); the node continues to compact if it is still running"
    return str(error)


def compaction_report(outcomes: Sequence[NodeCompaction]) -> dict[str, Any]:
    """Return the outcomes as a JSON document."""
    return {
        "freed_bytes": sum(one.sizes.freed for one in outcomes if one.sizes is not None),
        "complete": not any(one.error for one in outcomes),
        "nodes": [
            {
                "node": node,
                "before_bytes": None if sizes is None else sizes.before,
                "after_bytes": None if sizes is None else sizes.after,
                "freed_bytes": None if sizes is None else sizes.freed,
                "error": error or None,
            }
            for node, sizes, error in outcomes
        ],
    }
