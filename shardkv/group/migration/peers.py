"""Client for the shard migration RPCs: pull chunks from other groups and confirm takeovers.

Any replica of a group can respond from its applied state. Requests that benefit from the leader go
to it if it is known. Otherwise the client rotates through the members, moving to the next one after
a failed request.
"""

from collections.abc import Callable
from typing import Final

from labrpc.errors import RpcError
from labrpc.transport import Address, Transport
from raft.types import GroupId
from shardctrler.types import ConfigNumber, ShardId
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.protocol import migration
from shardkv.protocol.kv import encode_message

RPC_SECONDS: Final = 1.0
"""Timeout of one RPC to another group."""
ATTEMPTS: Final = 3
"""Maximum number of members that one pull tries, following leader hints, before it backs off."""


class Peers:
    """The RPC client through which a group's leader reaches other groups."""

    def __init__(self, feed: ConfigFeed, transport: Transport) -> None:
        self._feed = feed
        self._transport = transport
        self._rotation: dict[tuple[ShardId, GroupId], int] = {}  # which member to try next
        self._leaders: dict[GroupId, Address] = {}  # the leader that each group last reported

    def has_leader(self, gid: GroupId) -> bool:
        """Return whether a group has reported a leader and no later RPC has contradicted that."""
        return gid in self._leaders

    async def pull(
        self, request: migration.PullRequest, is_usable: Callable[[migration.PullReply], bool]
    ) -> migration.PullReply | None:
        """Pull the next chunk from a group. Return None if it has nothing usable.

        Only the leader can grant a freeze, so if another replica has nothing more to send, the
        request is retried on the leader immediately.

        Raises:
            RpcError: A member did not respond.
            BadFrame: A member's response could not be decoded.
        """
        gid, shard = request.gid, request.shard
        body = encode_message(request)
        for _ in range(ATTEMPTS):
            member = self._pick_member(gid, shard, leader=request.freeze)
            if member is None:
                self._feed.refresh()
                return None
            reply = migration.decode_pull_reply(
                await self._call(member, gid, shard, migration.PULL, body)
            )
            self._update_leader(gid, reply.leader)
            if is_usable(reply):
                return reply
            if not request.freeze or self._leaders.get(gid) in (None, member):
                break
        self._rotate(gid, shard)
        return None

    async def query_takeover(
        self, gid: GroupId, shard: ShardId, number: ConfigNumber
    ) -> migration.TakeoverReply | None:
        """Query whether a group has taken over a shard in configuration `number` or later.

        The reply also describes the group's state. Returns None if the chosen member does not
        respond.
        """
        member = self._pick_member(gid, shard, leader=True)
        if member is None:
            return None
        body = encode_message(migration.TakeoverRequest(gid, shard, number))
        try:
            data = await self._call(member, gid, shard, migration.TAKEOVER, body)
        except RpcError:
            return None
        status = migration.decode_takeover_reply(data)
        self._update_leader(gid, status.leader)
        if not status.leader:  # the replica may have stopped, leaving its state stale
            self._rotate(gid, shard)
        return status

    def _pick_member(self, gid: GroupId, shard: ShardId, *, leader: bool) -> Address | None:
        """Choose the member to contact about a shard, or return None if no member is known.

        This is the leader if `leader` is true and the leader is known, and otherwise the next
        member in the rotation.
        """
        if leader and gid in self._leaders:
            return self._leaders[gid]
        members = self._feed.members(gid)
        return members[self._rotation.get((shard, gid), 0) % len(members)] if members else None

    def _rotate(self, gid: GroupId, shard: ShardId) -> None:
        """Advance the rotation, so that the next request about the shard goes to another member."""
        self._rotation[shard, gid] = self._rotation.get((shard, gid), 0) + 1

    async def _call(
        self, to: Address, gid: GroupId, shard: ShardId, method: str, body: bytes
    ) -> bytes:
        try:
            return await self._transport.call(to, method, body, timeout=RPC_SECONDS)
        except RpcError:
            self._rotate(gid, shard)
            self._leaders.pop(gid, None)
            raise

    def _update_leader(self, gid: GroupId, leader: str) -> None:
        """Record the leader address that a member reported, which is "" if it knows no leader."""
        if leader:
            self._leaders[gid] = Address(leader)
        else:
            self._leaders.pop(gid, None)
