"""Measures the work that a node holds (O7), without relying on the node's own counters."""

from contextlib import AbstractContextManager
from unittest.mock import patch

from labrpc.sim.network import SimTransport, _Call
from raft.host.replica import Replica
from simulator.cluster import SimNode


def held_bytes(node: SimNode) -> int:
    """Return the size of a node's unanswered requests or unapplied entries, whichever is larger.

    Most writes are in both. Requests count even if the node has not read them yet, and entries
    even if their requests have been answered with an error.
    """
    if node.transport is None or node.host is None:
        return 0
    unanswered = sum(len(call.body) for call in node.transport._incoming)
    unapplied = sum(map(_unapplied_bytes, node.host.replicas.values()))
    return max(unanswered, unapplied)


def _unapplied_bytes(replica: Replica) -> int:
    log = replica.core.log
    in_memory = log._cache[max(replica.applied + 1 - log._cache_first, 0) :]
    return sum(len(entry.data) for entry in in_memory)


def recording_request_sizes(sizes: list[int]) -> AbstractContextManager[object]:
    """Append the size of every request to `sizes` for the duration of the block."""
    original = SimTransport.add_incoming

    def add_incoming(transport: SimTransport, call: _Call) -> None:
        sizes.append(len(call.body))
        original(transport, call)

    return patch.object(SimTransport, "add_incoming", add_incoming)
