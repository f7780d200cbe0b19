"""Cluster discovery: find out which cluster the endpoints belong to, before any other request."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Final, NamedTuple

from labrpc.errors import Refused, RpcError, Unreachable
from labrpc.grpc.client.discovery import ClusterInfo, ConnectionDropped, fetch_cluster_info
from labrpc.grpc.tls import Tls
from labrpc.transport import Address, Transport
from raft.host.background import cancel_and_wait
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.types import CONTROLLER
from shardkv.client.simulation_hooks import CHILD_VARIABLE
from shardkv.errors import InvalidArgument, ShardKVError, no_node_reachable_error
from shardkv.settings.endpoints import RecordedEndpoints
from shardkv.settings.env import environment

GRACE_SECONDS: Final = 0.5
"""How long to wait after the first response for other endpoints to contradict it.

Only nodes that neither respond nor refuse the connection cause this delay. A busy node must not be
ignored, or the choice of cluster would depend on timing.
"""
INITIAL_PAUSE_SECONDS: Final = 0.1
PAUSE_SECONDS_MIN: Final = 0.01
PAUSE_SECONDS_MAX: Final = 1.0
"""The initial delay and the bounds of the exponential backoff between attempts."""
LAST_ATTEMPT_SECONDS: Final = 0.1
"""Time reserved for the last attempt before the deadline."""
FULL_PORT_SECONDS: Final = 4.0
"""How long a port that drops connections is retried in any case.

After a burst of connections, a node takes up to two seconds to close the idle ones.
"""
CLUSTER_BYTES: Final = 16
_TRANSIENT: Final = frozenset({"RESOURCE_EXHAUSTED", "ABORTED", "INTERNAL", "UNKNOWN", "CANCELLED"})
"""Transient status codes. Any other rejection is permanent for this request and address."""


class ClusterMismatch(ShardKVError):
    """The endpoints belong to different clusters, or not to the one that their file names."""


class Connection(NamedTuple):
    """A cluster's ID, a transport to it that the caller must close, and a factory for more."""

    cluster: bytes
    transport: Transport
    new_transport: Callable[[], Transport]
    leaders: tuple[tuple[int, Address], ...] = ()
    """See `ClusterInfo.leaders`. Each wrong guess of a leader would cost a connection."""

    def controller_client(self, addresses: Sequence[str], rng: Random) -> ControllerClient:
        leader = dict(self.leaders).get(CONTROLLER)
        return ControllerClient(self.transport, [*map(Address, addresses)], rng, leader=leader)

    def leaders_of_store(self) -> dict[GroupId, Address]:
        return {GroupId(gid): address for gid, address in self.leaders if gid != CONTROLLER}


def check_not_simulated() -> None:
    """Keep a child process of a simulated test from connecting to a real store."""
    if CHILD_VARIABLE in environment():
        raise InvalidArgument(
            f"a child process of a shardkv_sim test ({CHILD_VARIABLE} is set) must not connect to "
            "a real cluster; pass its function to shardkv_sim.run instead"
        )


async def find_cluster(
    addresses: Sequence[str], *, timeout: float, tls: Tls | None = None, retry: bool = True
) -> ClusterInfo:
    """Return the cluster to which all responding addresses belong, ignoring unreachable ones.

    Args:
        retry: Whether to retry an unreachable address until the timeout, because a program may
            start before the store does. If false, an address is retried only while its port seems
            to be full.

    Raises:
        Unavailable: No address responded in time. The message gives the reason for each.
        ClusterMismatch: Two addresses belong to different clusters, or `RecordedEndpoints` belong
            to another cluster than their source records.
    """
    check_not_simulated()
    loop = asyncio.get_running_loop()
    until = loop.time() + timeout
    full_until = loop.time() + FULL_PORT_SECONDS
    found: dict[str, ClusterInfo] = {}
    failures: dict[str, str] = {}

    async def query(address: str) -> None:
        pause, left = INITIAL_PAUSE_SECONDS, timeout
        while True:
            is_permanent, may_retry = False, retry
            try:
                answer = await fetch_cluster_info(Address(address), timeout=left, tls=tls)
            except RpcError as error:
                # The last attempt may time out only because it has so little time left.
                if address not in failures or loop.time() < until:
                    failures[address] = _describe_failure(error)
                is_permanent = isinstance(error, Refused) and error.code not in _TRANSIENT
                may_retry = retry or (
                    isinstance(error, ConnectionDropped) and loop.time() < full_until
                )
            else:
                if len(answer.cluster) == CLUSTER_BYTES:
                    found[address] = answer
                    return
                failures[address] = "responds, but does not belong to a cluster"
            pause = min(pause, until - loop.time() - LAST_ATTEMPT_SECONDS)
            if is_permanent or found or not may_retry or pause < PAUSE_SECONDS_MIN:
                return
            await asyncio.sleep(pause)
            pause, left = min(2 * pause, PAUSE_SECONDS_MAX), until - loop.time()

    queries = {address: asyncio.ensure_future(query(address)) for address in addresses}
    waiting = set(queries.values())
    try:
        while waiting and not found:
            done, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()  # Propagate unexpected exceptions.
        silent = [queries[address] for address in queries if address not in {*found, *failures}]
        if found and silent:
            await asyncio.wait(silent, timeout=GRACE_SECONDS)
    finally:
        await cancel_and_wait(*queries.values())
    if not found:
        # Keep the given order, so that a caller who retries can see whether anything changed.
        raise no_node_reachable_error({address: failures[address] for address in queries})
    return _only_cluster(addresses, found)


def _only_cluster(addresses: Sequence[str], found: Mapping[str, ClusterInfo]) -> ClusterInfo:
    """Return the cluster that responded, or raise `ClusterMismatch`."""
    first, answer = next(iter(found.items()))
    for address, (other, *_) in found.items():
        if other != answer.cluster:
            raise ClusterMismatch(
                f"cluster id mismatch: {first} belongs to cluster {answer.cluster.hex()}, "
                f"{address} to cluster {other.hex()}"
            )
    if isinstance(addresses, RecordedEndpoints) and answer.cluster not in addresses.clusters:
        raise ClusterMismatch(
            f"cluster id mismatch: {first} belongs to cluster {answer.cluster.hex()}, which is "
            f"not the cluster of {addresses.source}; stop that cluster and start this one, or "
            "specify the endpoints to use that cluster"
        )
    return answer._replace(leaders=tuple([one for info in found.values() for one in info.leaders]))


def _describe_failure(error: RpcError) -> str:
    """Describe why an address did not respond, without repeating the address."""
    if isinstance(error, Unreachable) and error.reason:
        return f"cannot be reached: {error.reason}"
    return str(error)
