"""Makes simulated nodes respond like an older version."""

from collections.abc import Callable

from shardkv.protocol.feature_levels import FORMAT_QUERY
from shardkv.protocol.kv import LEVELS, pack
from simulator.node import SimNode


def run_as_older(node: SimNode, newest: int) -> Callable[[], None]:
    """Let a running node read no format above `newest`. Return the function that upgrades it."""
    assert node.transport is not None
    handlers = node.transport._handlers
    lacking = [FORMAT_QUERY, *[method for method, level in LEVELS.items() if level > newest]]
    removed = {method: handlers.pop(method) for method in lacking}

    async def speaks(_: bytes) -> bytes:
        return pack((1, newest))

    if newest > 1:
        handlers[FORMAT_QUERY] = speaks
    return lambda: handlers.update(removed)
