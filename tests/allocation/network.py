"""The client network, on which every running process reaches every other one."""

import asyncio
from collections.abc import Callable
from typing import Final, cast

from labrpc.errors import Refused, Unknown, Unreachable
from labrpc.transport import Address, CallHandler, Transport
from shardctrler.protocol import CHANGE
from shardkv.protocol import admin, placement
from shardkv.protocol.heartbeats import HEARTBEAT
from tests.allocation.model import Cluster

OPERATOR: Final = "operator"
"""The caller of every `ctl` command. Any other caller is the healer of the node of that name."""
LATENCY_SECONDS: Final = 0.02, 0.1
STEP_METHODS: Final = (
    placement.CHECK_PEERS,
    admin.CREATE_GROUP,
    admin.CHANGE_MEMBERS,
    admin.CREATE_REPLICA,
    admin.TRANSFER,
    CHANGE,
)
"""The RPCs of a step. A fault can strike before each one, or between its effect and its reply."""


class Network:
    """Delivers calls to the endpoints of running nodes.

    Attributes:
        caller: The sender of the call whose handler is running. No handler suspends.
        polled_at: When each healer last asked for a heartbeat, and so how recent its knowledge is.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.endpoints: dict[str, Endpoint] = {}
        self.caller = ""
        self.polled_at: dict[str, float] = {}

    def open(self, name: str) -> Transport:
        self.endpoints[name] = Endpoint(self, name)
        return cast(Transport, self.endpoints[name])  # The allocator uses no channels.


class Endpoint:
    """The calling and serving half of a `Transport`."""

    def __init__(self, network: Network, name: str) -> None:
        self._network, self._name = network, name
        self._handlers: dict[str, CallHandler] = {}
        self._clock: Callable[[], float] = asyncio.get_running_loop().time

    def serve(self, method: str, handler: CallHandler) -> None:
        self._handlers[method] = handler

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        network, cluster = self._network, self._network.cluster
        if method == HEARTBEAT:
            network.polled_at[self._name] = self._clock()
        deadline, node = self._clock() + timeout, cluster.nodes[to]
        await asyncio.sleep(cluster.rng.uniform(*LATENCY_SECONDS))
        is_step = method in STEP_METHODS and self._name != OPERATOR
        if is_step:
            cluster.on_moment(f"before {method}", node)
        if network.endpoints.get(self._name) is not self:
            raise Unreachable("the caller has stopped")
        if not node.is_up and not node.is_silent:
            raise Unreachable(f"{to} refused the connection")
        if server := network.endpoints.get(to):
            if method not in server._handlers:
                raise Refused("UNIMPLEMENTED", f"unknown method {method}")
            network.caller = self._name
            reply = await server._handlers[method](body)
            if is_step:
                cluster.on_moment(f"after {method}", node)
            if node.is_up:
                return reply
        await asyncio.sleep(deadline - self._clock())
        raise Unknown(f"{to} did not respond")
