"""Tells the controller where this node is, and who the members of the groups are that it leads.

The groups' own logs are the truth about their members. What the controller holds is how others find
them, so it is told again whenever it differs from the truth.
"""

import asyncio
import logging
from typing import Final

from raft.host.background import cancel_and_wait, start_supervised_task
from raft.host.host import Host
from raft.host.replica import Replica
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.errors import ShardCtrlerError
from shardctrler.types import Directory, GroupMember, NodeAddresses
from shardkv.server.config_feed import ConfigFeed

log = logging.getLogger("shardkv.reporter")

REPORT_SECONDS: Final = 1.0
"""How often what the controller says is compared with what is so."""
FIRST_SECONDS: Final = 0.05
"""How often a node that has just started looks whether it has heard of the controller yet."""


class Registrar:
    """`start` it; it compares and reports until `close`."""

    def __init__(
        self,
        host: Host,
        feed: ConfigFeed,
        client: ControllerClient,
        addresses: NodeAddresses,
    ) -> None:
        self._host = host
        self._feed = feed
        self._client = client
        self._addresses = addresses
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = start_supervised_task(self._run, "registration with the controller failed")

    async def close(self) -> None:
        await cancel_and_wait(self._task)

    async def _run(self) -> None:
        while self._feed.view is None:  # noqa: ASYNC110 - the first view, and no other news
            await asyncio.sleep(FIRST_SECONDS)
        while True:
            view = self._feed.view
            if view is not None:
                try:
                    await self._compare(view.directory)
                except ShardCtrlerError as error:  # the next comparison finds the same difference
                    log.debug("failed to report to the controller: %s", error)
            await asyncio.sleep(REPORT_SECONDS)

    async def _compare(self, directory: Directory) -> None:
        if directory.nodes.get(self._host.node) != self._addresses:
            await self._client.register_node(self._host.node, self._addresses)
        for gid, replica in list(self._host.replicas.items()):
            known = directory.groups.get(gid)
            if known is None or not replica.leads or known.uuid != replica.record.uuid:
                continue
            version = replica.core.log.membership_index
            if version > replica.core.commit or version <= known.version:
                continue  # it may be undone yet, or is no news
            members = self._members(gid, replica, directory)
            if {member.node for member in known.members} != {member.node for member in members}:
                await self._client.update_members(gid, version, members, uuid=replica.record.uuid)

    def _members(
        self, gid: GroupId, replica: Replica, directory: Directory
    ) -> tuple[GroupMember, ...]:
        """The voters, with the addresses at which their nodes are registered.

        They are reported under a version: the index of the membership in the group's log, or, if
        the log is cut above that, the index after which the log begins. That version grows with
        each change, whoever reports it: a change is appended behind all that is committed, and a
        log is cut below what is committed.
        """
        known = {member.node: member.address for member in directory.members(gid)}
        return tuple(
            GroupMember(voter.node, directory.nodes[voter.node].client)
            if voter.node in directory.nodes
            else GroupMember(voter.node, known.get(voter.node, ""))
            for voter in replica.core.membership.voters
        )
