"""Finds the other nodes again where most of them have other addresses than before.

A group's log says where its members were when they came, and who has moved is found by what it says
to the others. But where a majority moved at once, as by new addresses for a whole network or other
ports for a whole `shardkv up`, nobody knows where to say anything. So while a replica hears no
leader, the nodes that the settings name are asked who they are, and where.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final

from labrpc.transport import Transport
from raft.host.background import cancel_and_wait, start_supervised_task
from raft.host.host import Host
from raft.types import NodeId
from shardkv.diagnosis.ask_nodes import ask
from shardkv.protocol.admin import STATUS, NodeStatus

log = logging.getLogger("shardkv.reunion")

LOOK_SECONDS: Final = 3.0
"""How often to look whether a replica hears no leader; an election takes less."""
ASK_SECONDS: Final = 1.0


class Rediscovery:
    """`start` it; it works until `close`.

    Args:
        seeds: Where nodes of the cluster may take clients' calls.
        met: Told of each node that answers, and at which of the seeds.
    """

    def __init__(
        self,
        host: Host,
        transport: Transport,
        seeds: Sequence[str],
        met: Callable[[str, str], None] = lambda node, seed: None,
    ) -> None:
        self._host, self._transport, self._seeds, self._met = host, transport, seeds, met
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = start_supervised_task(
            self._run, "rediscovery of nodes with new addresses failed"
        )

    async def close(self) -> None:
        await cancel_and_wait(self._task)

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            alone = [
                replica
                for replica in self._host.replicas.values()
                if replica.stopped_because is None and not replica.hears_leader
            ]
            if not alone:
                continue
            answers = await asyncio.gather(*map(self._ask, self._seeds))
            for seed, status in zip(self._seeds, answers, strict=True):
                if status is not None and status.node != self._host.node:
                    self._met(status.node, seed)
                    for replica in alone:
                        replica.find(NodeId(status.node), status.peer)

    async def _ask(self, seed: str) -> NodeStatus | None:
        found = await ask(self._transport, seed, STATUS, NodeStatus, seconds=ASK_SECONDS)
        if found is None:
            log.debug("seed %s did not return its status", seed)
        return found
