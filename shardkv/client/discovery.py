"""Which cluster do these addresses belong to? Asked once, before anything else is."""

import asyncio
from collections.abc import Sequence
from typing import Final

from labrpc.errors import Refused, RpcError
from labrpc.grpc.discovery import ClusterInfo, cluster_at
from labrpc.grpc.tls import Tls
from labrpc.transport import Address
from raft.host.background import cancel_and_wait
from shardkv.errors import ShardKVError, no_node_reachable_error

GRACE_SECONDS: Final = 0.5
"""How long the others may take to contradict the first answer. Only nodes that neither answer nor
refuse cost so much time. A busy node must not go unheard, or chance would choose the cluster."""
FIRST_SECONDS: Final = 0.1
PAUSE_SECONDS_MIN: Final = 0.01
PAUSE_SECONDS_MAX: Final = 1.0
"""The first pause before an address is asked again, which doubles, and its bounds."""
LAST_SECONDS: Final = 0.1
"""What is left of the time for the last question."""
CLUSTER_BYTES: Final = 16
_LATER: Final = frozenset({"RESOURCE_EXHAUSTED", "ABORTED", "INTERNAL", "UNKNOWN", "CANCELLED"})
"""Refusals that say nothing of the next time. All others are about what was asked, and where."""


class ClusterMismatch(ShardKVError):
    """The addresses given belong to different clusters."""


async def find_cluster(
    addresses: Sequence[str], *, timeout: float, tls: Tls | None = None, again: bool = True
) -> ClusterInfo:
    """The cluster that all addresses that answer belong to; dead ones are skipped.

    Args:
        again: Whether an address where nobody answers is asked until the time is over: a program
            may start before the store does. False: each is asked once.

    Raises:
        Unavailable: none answered in time; the text has each one's reason.
        ClusterMismatch: two that answered belong to different clusters.
    """
    loop = asyncio.get_running_loop()
    until = loop.time() + timeout
    found: dict[str, ClusterInfo] = {}
    troubles: dict[str, str] = {}

    async def ask(address: str) -> None:
        pause, left = FIRST_SECONDS, timeout
        while True:
            is_in_vain = False
            try:
                answer = await cluster_at(Address(address), timeout=left, tls=tls)
            except RpcError as error:
                # The last attempt may time out only because it has so little time left.
                if address not in troubles or loop.time() < until:
                    troubles[address] = str(error).removeprefix(f"{address} ")
                is_in_vain = isinstance(error, Refused) and error.code not in _LATER
            else:
                if len(answer.cluster) == CLUSTER_BYTES:
                    found[address] = answer
                    return
                troubles[address] = "responds, but does not belong to a cluster"
            pause = min(pause, until - loop.time() - LAST_SECONDS)
            if is_in_vain or found or not again or pause < PAUSE_SECONDS_MIN:
                return
            await asyncio.sleep(pause)
            pause, left = min(2 * pause, PAUSE_SECONDS_MAX), until - loop.time()

    asks = {address: asyncio.ensure_future(ask(address)) for address in addresses}
    waiting = set(asks.values())
    try:
        while waiting and not found:
            done, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()  # a mistake of ours is raised
        unheard = [asks[address] for address in asks if address not in {*found, *troubles}]
        if found and unheard:
            await asyncio.wait(unheard, timeout=GRACE_SECONDS)
    finally:
        await cancel_and_wait(*asks.values())
    if not found:
        # In the order given: whoever tries again shall see whether anything has changed.
        raise no_node_reachable_error({address: troubles[address] for address in asks})
    first, answer = next(iter(found.items()))
    for address, (other, *_) in found.items():
        if other != answer.cluster:
            raise ClusterMismatch(
                f"cluster id mismatch: {first} belongs to cluster {answer.cluster.hex()}, "
                f"{address} to cluster {other.hex()}"
            )
    return answer
