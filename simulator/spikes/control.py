"""The control traffic that a spike must not disturb: probes, operators, locks and leases."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import cycle
from typing import Final

from labrpc.errors import RpcError
from labrpc.transport import Address
from shardctrler.errors import ShardCtrlerError
from shardkv.client.scope import outside
from shardkv.protocol.admin import STATUS, Empty, encode
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.operator import REQUEST_SECONDS

PROBE_SECONDS: Final = 1.0
"""The default timeout of a Kubernetes probe."""
PAUSE_SECONDS: Final = 0.25
TTL: Final = 5.0


async def failed_control_calls(cluster: SimCluster, seconds: float) -> Counter[str]:
    """Probe every node and use the controller for `seconds`, and count the failures (O4)."""
    loop = asyncio.get_running_loop()
    until = loop.time() + seconds
    transport = cluster.network.transport(Address("prober"))
    _, admin = cluster.client()
    failures: Counter[str] = Counter()

    async def repeat(name: str, call: Callable[[], Awaitable[object]]) -> None:
        while loop.time() < until:
            try:
                await call()
            except RpcError, ShardCtrlerError:
                failures[name] += 1
            await asyncio.sleep(PAUSE_SECONDS)

    status = partial(transport.call, method=STATUS, body=encode(Empty()), timeout=PROBE_SECONDS)
    settings = cycle((False, True))
    await asyncio.gather(
        *[repeat("status", partial(status, node.address)) for node in cluster.nodes.values()],
        repeat("query", partial(admin.newest, timeout=REQUEST_SECONDS)),
        repeat("change", lambda: admin.set_auto_grow(next(settings), timeout=REQUEST_SECONDS)),
    )
    return failures


class Holder:
    """A client that holds a lock and a lease (O5)."""

    def __init__(self, cluster: SimCluster, clerk: AsyncStore, name: str) -> None:
        self._cluster = cluster
        self._name = name
        self._key = f"alive/{name}".encode()
        self._lock = clerk.lock(name, ttl=TTL)
        self._lease = clerk.lease(TTL)

    async def acquire(self) -> None:
        with outside():  # The lock must not fence the spike's writes.
            self._held = await self._lock.acquire()
        await self._lease.__aenter__()
        await self._lease.put(self._key, "yes")

    async def release(self) -> list[str]:
        """Release both, and describe those that were lost in the meantime."""
        lost = []
        if any(state.value is None for state in self._cluster.oracle.states(self._key)[1:]):
            lost.append(f"{self._name} lease")
        if not self._held.sure:
            lost.append(f"{self._name} lock")
        await self._lock.end(is_failing=True)
        await self._lease.close()
        return lost
