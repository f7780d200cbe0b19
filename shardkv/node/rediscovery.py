"""Rediscovery of peers that have changed their addresses.

A group's log records each member's address at the time it joined, and a member that has moved
announces its new address in its messages. If a majority moves at once, for example because a
network is renumbered or `shardkv up` uses new ports, no node knows where to send those messages.
While a replica has no leader, the node therefore queries the configured seeds for their names and
addresses.

A learner sends nothing until its leader reaches it, so it cannot announce a move. The leader uses
the address that the learner's node has registered with the controller instead.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final

from labrpc.transport import Transport
from raft.host.host import Host
from raft.types import NodeId
from shardkv.diagnosis.survey import call_all
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.protocol.admin import STATUS, NodeStatus

log = logging.getLogger("shardkv.reunion")

POLL_SECONDS: Final = 3.0
"""Interval between checks for leaderless replicas. It is longer than an election."""


class Rediscovery:
    """Queries the seeds while a replica has no leader.

    Args:
        seeds: Client addresses at which the cluster's nodes may be listening.
        on_discovered: Called with the name and the seed of each node that responds.
    """

    def __init__(
        self,
        host: Host,
        transport: Transport,
        seeds: Sequence[str],
        feed: ConfigFeed,
        on_discovered: Callable[[str, str], None],
    ) -> None:
        self._host = host
        self._transport = transport
        self._seeds = seeds
        self._feed = feed
        self._on_discovered = on_discovered

    async def run(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            self._locate_learners()
            leaderless = [
                replica
                for replica in self._host.replicas.values()
                if replica.stop_reason is None and not replica.has_leader_contact
            ]
            if not leaderless:
                continue
            answers = await call_all(self._transport, self._seeds, STATUS, NodeStatus)
            for seed, status in answers.items():
                if not isinstance(status, NodeStatus):
                    log.debug("seed %s did not return its status", seed)
                elif status.node != self._host.node:
                    self._on_discovered(status.node, seed)
                    for replica in leaderless:
                        replica.override_address(NodeId(status.node), status.peer)

    def _locate_learners(self) -> None:
        view = self._feed.view
        for replica in self._host.replicas.values():
            for learner in replica.core.membership.learners if replica.is_leader else ():
                if view is not None and learner.node in view.directory.nodes:
                    replica.override_address(learner.node, view.directory.nodes[learner.node].peer)
