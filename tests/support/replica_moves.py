"""Operators that move replicas in a simulated cluster, and queries of the result."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from labrpc.transport import Address
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardkv.cluster.admin.relocation import Relocation
from shardkv.cluster.admin.replica_moves import MemberChange
from simulator.cluster import SimCluster

COMMAND_SECONDS = 20.0


class Operators:
    """Operators at the command line. Each command runs in its own process."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._commands = 0

    async def do(self, work: Callable[[Relocation], Coroutine[Any, Any, None]]) -> None:
        """Run one command."""
        self._commands += 1
        name = f"operator{self._commands}"
        transport = self._cluster.network.transport(Address(name))
        rng = self._cluster.chance.rng(name)
        client = ControllerClient(transport, self._cluster.controllers, rng)
        deadline = asyncio.get_running_loop().time() + COMMAND_SECONDS
        original_trace = self._cluster.observer.trace
        try:
            relocation = await Relocation.create(
                client,
                transport,
                timeout=10.0,
                deadline=deadline,
                progress=lambda line: original_trace(f"{name}: {line}"),
            )
            await work(relocation)
        finally:
            await client.close()
            await transport.close()

    async def replace(self, old: str, new: str) -> None:
        async def work(relocation: Relocation) -> None:
            await relocation.apply_changes(await relocation.plan_replacement(old, new))

        await self.do(work)

    async def change(self, change: MemberChange) -> None:
        await self.do(lambda relocation: relocation.apply_changes([change]))

    async def transfer(self, gid: int, node: str) -> None:
        await self.do(lambda relocation: relocation.transfer_leadership(gid, node))


def all_nodes_known(cluster: SimCluster) -> bool:
    views = [node.assembly.feed.view for node in cluster.nodes.values() if node.assembly]
    return all(view and len(view.directory.nodes) == len(cluster.nodes) for view in views)


async def until(condition: Callable[[], object], seconds: float, what: str) -> None:
    loop = asyncio.get_running_loop()
    ends = loop.time() + seconds
    while not condition():
        assert loop.time() < ends, f"not within {seconds:g} s: {what}"
        await asyncio.sleep(0.05)


def voters(cluster: SimCluster, gid: int) -> list[str]:
    """Return the voters according to the leader, or [] during a change or without a leader."""
    node = cluster.leader(GroupId(gid))
    if node is None or node.host is None:
        return []
    core = node.host.replicas[GroupId(gid)].core
    at = core.membership
    if at.outgoing or at.promote or at.leaving or core.log.membership_index > core.commit:
        return []
    return sorted(str(member.node) for member in at.voters)


def holds(cluster: SimCluster, name: str) -> list[int]:
    """Return the groups that have a replica on a node."""
    host = cluster.nodes[name].host
    return [] if host is None else sorted(int(record.gid) for record in host.records())
