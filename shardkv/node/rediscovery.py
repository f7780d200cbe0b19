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
from shardctrler.types import View
from shardkv.diagnosis.survey import call_all
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.protocol.admin import STATUS, NodeStatus

log = logging.getLogger("shardkv.reunion")

POLL_SECONDS: Final = 3.0
"""Interval between checks for leaderless replicas. It is longer than an election."""


async def rediscover(
    host: Host,
    transport: Transport,
    seeds: Sequence[str],
    feed: ConfigFeed,
    on_discovered: Callable[[str, str], None],
) -> None:
    """Query the seeds whenever a replica has no leader, until canceled.

    Args:
        seeds: Client addresses at which the cluster's nodes may be listening.
        on_discovered: Called with the name and the seed of each node that responds.
    """
    while True:
        await asyncio.sleep(POLL_SECONDS)
        _locate_learners(host, feed.view)
        leaderless = [
            replica
            for replica in host.replicas.values()
            if replica.stop_reason is None and not replica.has_leader_contact
        ]
        if not leaderless:
            continue
        answers = await call_all(transport, seeds, STATUS, NodeStatus)
        for seed, status in answers.items():
            if not isinstance(status, NodeStatus):
                log.debug("seed %s did not return its status", seed)
            elif status.node != host.node:
                on_discovered(status.node, seed)
                for replica in leaderless:
                    replica.override_address(NodeId(status.node), status.peer)


def _locate_learners(host: Host, view: View | None) -> None:
    for replica in host.replicas.values():
        for learner in replica.core.membership.learners if replica.is_leader else ():
            if view is not None and learner.node in view.directory.nodes:
                replica.override_address(learner.node, view.directory.nodes[learner.node].peer)
