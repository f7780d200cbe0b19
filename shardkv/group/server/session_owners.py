"""Session ownership: which restricted user opened a session, in any group.

Session IDs are easy to guess, and a transaction is identified by its client's session and sequence
number in the home shard. A user who could use another user's session could read its results, make
its writes fail and break the atomicity of its transactions. A restricted user's session therefore
has an owner row (`OpenSessionFor`). Other sessions have no owner, and no restricted user may use
them.

**An owner can be cached indefinitely.** The owner row is written by the entry that opens the
session, never changes and migrates with the shard. Session IDs are never reused. Any replica that
has the row therefore returns the correct owner, however far it lags. The absence of an owner is
reported only after a read barrier and is not cached, because the ID may be issued later.

A participant in a transaction looks up a session of another group with the RPC `session.owner`. The
request is `[format, shard, session]`, and the response is `[format, name or "" or nil]`, where nil
means that the node does not know. This costs one RPC per session and node, not one per transaction.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from labrpc.errors import RpcError
from labrpc.transport import Address, Transport
from raft.errors import RaftError
from raft.host.background import cancel_and_wait
from raft.types import GroupId
from shardctrler.types import NO_GROUP, ShardId, View
from shardkv.client.engine.cluster_view import members_of
from shardkv.common.types import SessionId
from shardkv.group.server.group import GroupServer
from shardkv.group.server.service import decode_or_refuse
from shardkv.protocol.access import OWNER, decode_owner_reply, decode_owner_request
from shardkv.protocol.kv import FORMAT, BadFrame, encode_message, pack
from shardkv.util.singleflight import SingleFlight

LOOKUP_SECONDS: Final = 0.5
"""Timeout of a lookup. A frame waits for it, and the client expects a response within 1 second."""
CACHED_MAX: Final = 65_536

type Session = tuple[ShardId, SessionId]


class SessionOwners:
    """Looks up and caches session owners. Each node has one instance.

    Args:
        groups: The groups that have a replica on this node.
        view: Returns the latest configuration that this node knows.
    """

    def __init__(
        self,
        transport: Transport,
        groups: Mapping[GroupId, GroupServer],
        view: Callable[[], View | None],
    ) -> None:
        self.cache: dict[Session, str] = {}
        """The cache of known owners."""
        self._transport = transport
        self._groups = groups
        self._view = view
        self._lookups: SingleFlight[Session, str | None] = SingleFlight()
        transport.serve(OWNER, self._handle_query)

    async def lookup(self, session: Session) -> str | None:
        """Return a session's owner, "" if it has none or does not exist, or None on failure."""
        owner = self.cache.get(session) or await self._lookups.call(
            session, partial(self._find, session)
        )
        if owner:
            if len(self.cache) >= CACHED_MAX:
                self.cache.clear()
            self.cache[session] = owner
        return owner

    async def _find(self, session: Session) -> str | None:
        with suppress(TimeoutError):
            async with asyncio.timeout(LOOKUP_SECONDS):
                owner = await self._find_locally(session)
                return await self._find_remotely(session) if owner is None else owner
        return None

    async def _find_locally(self, session: Session) -> str | None:
        """Look up the owner in the local replicas."""
        for server in [*self._groups.values()]:
            owner = _read_owner(server, session)
            if owner == "":  # this replica may not have applied the opening entry yet
                try:
                    async with asyncio.timeout(LOOKUP_SECONDS / 2):
                        await server.rsm.read()
                except RaftError, TimeoutError:
                    continue
                owner = _read_owner(server, session)
            if owner is not None:
                return owner
        return None

    async def _find_remotely(self, session: Session) -> str | None:
        """Query the shard's current and previous groups, and return the first definite result."""
        view, (shard, _) = self._view(), session
        if view is None:
            return None
        if shard >= len(view.config.shards):
            return ""
        gids = view.config.shards[shard], view.config.previous[shard]
        members = {to: None for gid in gids if gid != NO_GROUP for to in members_of(view, gid)}
        replies: asyncio.Queue[str | None] = asyncio.Queue()
        requests = [asyncio.create_task(self._query_member(to, session, replies)) for to in members]
        try:
            for _ in requests:
                if (owner := await replies.get()) is not None:
                    return owner
            return None
        finally:
            await cancel_and_wait(*requests)

    async def _query_member(
        self, to: Address, session: Session, replies: "asyncio.Queue[str | None]"
    ) -> None:
        try:
            body = encode_message(session)
            reply = await self._transport.call(to, OWNER, body, timeout=LOOKUP_SECONDS)
            owner = decode_owner_reply(reply)
        except RpcError, BadFrame:
            owner = None
        replies.put_nowait(owner)

    async def _handle_query(self, body: bytes) -> bytes:
        shard, session = decode_or_refuse(decode_owner_request, body)
        return pack((FORMAT, await self._find_locally((shard, session))))


def _read_owner(server: GroupServer, session: Session) -> str | None:
    """Return the owner from a replica's applied state, or None if it does not serve the shard."""
    if server.rsm.stop_reason is not None or session[0] >= server.machine.nshards:
        return None
    return server.machine.session_owner(server.replica.store.reader, *session)
