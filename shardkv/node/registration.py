"""Registers this node's addresses, and the members of the groups it leads, with the controller.

Each group's log is the source of truth for its membership. The controller's directory serves only
for discovery, and is updated whenever it differs.

A node without a controller replica also redirects controller RPCs, so that a client can find the
controller from any node's address, wherever its replicas have moved.
"""

import asyncio
import logging
from itertools import count
from typing import Final

from labrpc.transport import Address, Transport
from raft.host.host import Host
from raft.host.replica import Replica
from raft.types import GroupId
from shardctrler import protocol as ctrl
from shardctrler.client import ControllerClient
from shardctrler.errors import ShardCtrlerError
from shardctrler.types import Directory, GroupMember, NodeAddresses
from shardkv.group.server.config_feed import ConfigFeed

log = logging.getLogger("shardkv.reporter")

REPORT_SECONDS: Final = 1.0
"""Interval between comparisons of the controller's directory with the local state."""
STARTUP_POLL_SECONDS: Final = 0.05
"""Interval at which a starting node checks for its first view from the controller."""


async def keep_registered(
    host: Host, feed: ConfigFeed, client: ControllerClient, addresses: NodeAddresses
) -> None:
    """Keep this node's entries in the directory up to date, until canceled."""
    while True:
        view = feed.view
        if view is not None:
            try:
                if view.directory.nodes.get(host.node) != addresses:
                    await client.register_node(host.node, addresses)
                await _report_members(host, client, view.directory)
            except ShardCtrlerError as error:  # the next comparison retries
                log.debug("failed to report to the controller: %s", error)
        await asyncio.sleep(STARTUP_POLL_SECONDS if view is None else REPORT_SECONDS)


async def _report_members(host: Host, client: ControllerClient, directory: Directory) -> None:
    for gid, replica in list(host.replicas.items()):
        known = directory.groups.get(gid)
        if known is None or not replica.is_leader or known.uuid != replica.record.uuid:
            continue
        version = replica.core.log.membership_index
        if version > replica.core.commit or version <= known.version:
            continue  # uncommitted, or already reported
        members = _members(gid, replica, directory)
        if {member.node for member in known.members} != {member.node for member in members}:
            await client.update_members(gid, version, members, uuid=replica.record.uuid)


def _members(gid: GroupId, replica: Replica, directory: Directory) -> tuple[GroupMember, ...]:
    """Return the voters with the registered client addresses of their nodes.

    They are reported under a version: the log index of the membership entry or, if that entry
    was compacted, the last compacted index. The version increases with every change, whichever
    replica reports it, because a change is appended after all committed entries and only
    committed entries are compacted.
    """
    known = {member.node: member.address for member in directory.members(gid)}
    return tuple(
        GroupMember(voter.node, directory.nodes[voter.node].client)
        if voter.node in directory.nodes
        else GroupMember(voter.node, known.get(voter.node, ""))
        for voter in replica.core.membership.voters
    )


def redirect_to_controller(transport: Transport, client: ControllerClient, own: Address) -> None:
    """Answer every controller RPC with a redirect, until a controller server replaces the handlers.

    The redirect names the node that last responded to this node's own controller calls. If there is
    none, it cycles through the known nodes.
    """
    turns = count(1)

    async def redirect(_: bytes) -> bytes:
        hint = client.leader
        if hint is None or hint == own:
            others = [endpoint for endpoint in client.endpoints if endpoint != own] or [own]
            hint = others[next(turns) % len(others)]
        return ctrl.encode_reply(ctrl.Reply(ctrl.Status.NOT_LEADER, hint.encode()))

    for method in (ctrl.QUERY, ctrl.CHANGE, ctrl.WATCH, ctrl.ACCESS):
        transport.serve(method, redirect)
