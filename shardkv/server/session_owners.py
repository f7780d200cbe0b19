"""Says which limited user has opened a session, in whichever group its shard is.

Numbers of sessions are easy to guess, and a transaction is known by a number of its client's
session in the home. Whoever could use another's would hear that one's answers, make its writes
fail, and tear its transactions. So a limited user's session has its owner in a row beside it
(`OpenSessionFor`). Sessions of all others have none, and no limited user may use them.

**Why an answer holds for ever.** The row is written by the entry that opens the session, is never
changed, and moves with the shard. A number is given once. So whichever replica has the row says the
truth, however far behind it is, and what it said may be kept. That there is no owner is said only
after a read barrier, and is not kept: the number may yet be given.

A shard that keeps a part of a transaction asks about a session of another group, by the method
`session.owner`: `[format, shard, session]`, answered by `[format, name or "" or nil]`. Nil: this
node does not know. That is one question for each session and node, and none for a transaction.
"""

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, TypeAlias

from labrpc.errors import Refused, RpcError
from labrpc.transport import Address, Transport
from raft.errors import RaftError
from raft.host.background import cancel_and_wait
from raft.types import GroupId
from shardctrler.types import NO_GROUP, ShardId, View
from shardkv.client.engine.cluster_view import members_of
from shardkv.protocol.kv import FORMAT, BadFrame, pack
from shardkv.protocol.session_owners import OWNER, decode_owner_reply, decode_owner_request
from shardkv.server.group import GroupServer
from shardkv.server.service import INVALID
from shardkv.types import SessionId
from shardkv.util.singleflight import SingleFlight

ASK_SECONDS: Final = 0.5
"""A frame waits for the answer, and its client counts on one within a second."""
KNOWN_MAX: Final = 65_536

Session: TypeAlias = tuple[ShardId, SessionId]


class SessionOwners:
    """Of one node.

    Args:
        groups: Those that have a replica here.
        view: The newest configuration that this node knows.
    """

    def __init__(
        self,
        transport: Transport,
        groups: Mapping[GroupId, GroupServer],
        view: Callable[[], View | None],
    ) -> None:
        self.known: dict[Session, str] = {}
        """Owners that were found."""
        self._transport, self._groups, self._view = transport, groups, view
        self._asking: SingleFlight[Session, str | None] = SingleFlight()
        transport.serve(OWNER, self._tell)

    async def of(self, session: Session) -> str | None:
        """Its owner; "": it has none, or there is no such session. None: nobody says in time."""
        owner = self.known.get(session) or await self._asking.call(
            session, partial(self._find, session)
        )
        if owner:
            if len(self.known) >= KNOWN_MAX:
                self.known.clear()
            self.known[session] = owner
        return owner

    async def _find(self, session: Session) -> str | None:
        with suppress(TimeoutError):
            async with asyncio.timeout(ASK_SECONDS):
                owner = await self._here(session)
                return await self._elsewhere(session) if owner is None else owner
        return None

    async def _here(self, session: Session) -> str | None:
        """What a replica on this node says."""
        for server in [*self._groups.values()]:
            owner = _owner(server, session)
            if owner == "":  # this replica may have yet to apply the entry that opened it
                try:
                    async with asyncio.timeout(ASK_SECONDS / 2):
                        await server.rsm.read()
                except (RaftError, TimeoutError):
                    continue
                owner = _owner(server, session)
            if owner is not None:
                return owner
        return None

    async def _elsewhere(self, session: Session) -> str | None:
        """What the first member says who knows: of the shard's group, or of the one before."""
        view, (shard, _) = self._view(), session
        if view is None:
            return None
        if shard >= len(view.config.shards):
            return ""
        gids = view.config.shards[shard], view.config.previous[shard]
        members = {to: None for gid in gids if gid != NO_GROUP for to in members_of(view, gid)}
        said: asyncio.Queue[str | None] = asyncio.Queue()
        asked = [asyncio.create_task(self._ask(to, session, said)) for to in members]
        try:
            for _ in asked:
                if (owner := await said.get()) is not None:
                    return owner
            return None
        finally:
            await cancel_and_wait(*asked)

    async def _ask(self, to: Address, session: Session, said: "asyncio.Queue[str | None]") -> None:
        try:
            body = pack((FORMAT, *session))
            owner = decode_owner_reply(
                await self._transport.call(to, OWNER, body, timeout=ASK_SECONDS)
            )
        except (RpcError, BadFrame):
            owner = None
        said.put_nowait(owner)

    async def _tell(self, body: bytes) -> bytes:
        try:
            shard, session = decode_owner_request(body)
        except BadFrame as error:
            raise Refused(INVALID, str(error)) from None
        return pack((FORMAT, await self._here((shard, session))))


def _owner(server: GroupServer, session: Session) -> str | None:
    """By what a replica has applied; None: it does not serve the shard."""
    if server.rsm.stopped_because is not None or session[0] >= server.machine.nshards:
        return None
    return server.machine.owner(server.replica.store.reader, *session)
