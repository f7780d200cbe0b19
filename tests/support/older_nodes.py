"""Makes simulated nodes report an older format, which keeps the feature level from rising."""

from collections.abc import Callable

from shardkv.protocol.kv import pack
from shardkv.protocol.monitoring import FORMAT_QUERY
from simulator.node import SimNode


def run_as_older(node: SimNode, newest: int) -> Callable[[], None]:
    """Let a running node read no format above `newest`. Return the function that upgrades it."""
    assert node.transport is not None
    handlers = node.transport._handlers
    current = handlers[FORMAT_QUERY]

    async def speaks(_: bytes) -> bytes:
        return pack((1, newest))

    handlers[FORMAT_QUERY] = speaks
    return lambda: handlers.update({FORMAT_QUERY: current})
