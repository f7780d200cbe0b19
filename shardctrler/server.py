"""The server for the `ctrl.*` RPCs on one controller replica.

Queries are linearizable, because they read the applied state after a read barrier. Changes go
through the Raft log. A watch is a long poll that only the leader serves. A leader that loses its
quorum steps down and redirects its watchers, so no watcher waits indefinitely on a replica that
receives no updates.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Final

from labrpc.errors import Refused
from labrpc.transport import Transport
from raft.disk.worker import resolve_future
from raft.errors import (
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    RaftError,
    ReplicaStopped,
    StopReplica,
    Unavailable,
)
from raft.host.background import cancel_and_wait, start_supervised_task
from raft.host.rsm import ReplicatedStateMachine
from raft.types import Member
from shardctrler.codec import BadConfig, encode_access
from shardctrler.commands import (
    COMMAND_BYTES_MAX,
    CommandResult,
    ExpireSessions,
    decode_command,
    encode_command,
    encode_result,
)
from shardctrler.machine import ControllerMachine
from shardctrler.old_settings import encode_reply_view
from shardctrler.protocol import (
    ACCESS,
    CHANGE,
    NEWEST,
    QUERY,
    WATCH,
    Reply,
    Status,
    decode_number,
    decode_watch,
    encode_reply,
)
from shardctrler.types import View

log = logging.getLogger(__name__)

HANDLER_SECONDS: Final = 10.0
"""Timeout for a query or a change. The client will have retried elsewhere long before."""
LEADER_CHECK_SECONDS: Final = 0.5
"""Interval at which each watch checks that this replica is still the leader."""
WATCHES_MAX: Final = 1_024
"""Maximum number of waiting watches. Further ones return immediately, so their clients poll."""
SESSION_IDLE_SECONDS: Final = 3_600.0
"""A session expires after it has been idle for between one and two times this long."""
EXPIRE_SESSIONS_MAX: Final = 1_024
"""Maximum number of sessions that one command expires."""
UNCHANGED_REPLY: Final = encode_reply(Reply(Status.OK))


class ControllerServer:
    """Serves client requests on one replica. Call `start` once the replica is running.

    Args:
        rsm: The replica's state machine layer, which must wrap a `ControllerMachine`.
        client_address: Returns the client address of a member of the controller's group. The
            default returns the address that its node registered, or "" if there is none.
        session_idle_seconds: See `SESSION_IDLE_SECONDS`.
    """

    def __init__(
        self,
        rsm: ReplicatedStateMachine,
        transport: Transport,
        *,
        client_address: Callable[[Member], str] | None = None,
        session_idle_seconds: float = SESSION_IDLE_SECONDS,
    ) -> None:
        assert isinstance(rsm.machine, ControllerMachine), rsm.machine
        self._rsm = rsm
        self._machine = rsm.machine
        self._transport = transport
        self._client_address = client_address or self._registered_address
        self._session_idle_seconds = session_idle_seconds
        self._loop = asyncio.get_running_loop()
        self._watches: dict[asyncio.Future[None], None] = {}  # an ordered set
        self._last_encoded: tuple[View, bytes] | None = None
        self._expiry: asyncio.Task[None] | None = None
        self._closed = False

    def start(self) -> None:
        self._machine.on_change = self._wake_watches
        self._transport.serve(QUERY, self._handle_query)
        self._transport.serve(CHANGE, self._handle_change)
        self._transport.serve(WATCH, self._handle_watch)
        self._transport.serve(ACCESS, self._handle_access)
        self._expiry = start_supervised_task(
            self._expire_idle_sessions, "could not expire idle controller sessions"
        )

    async def close(self) -> None:
        """End all watches and stop expiring sessions. The transport stays open."""
        self._closed = True
        self._wake_watches()
        await cancel_and_wait(self._expiry)

    # RPC handlers

    async def _handle_query(self, body: bytes) -> bytes:
        number = _decoded(partial(decode_number, lowest=NEWEST), body)
        if refusal := await self._read_barrier():
            return refusal
        view = View(self._machine.config(number), self._machine.view.directory)
        return encode_reply(Reply(Status.OK, encode_reply_view(view)))

    async def _handle_access(self, body: bytes) -> bytes:
        known = _decoded(partial(decode_number, lowest=0), body)
        if refusal := await self._read_barrier():
            return refusal
        access = self._machine.access
        if access.version == known:
            return UNCHANGED_REPLY
        return encode_reply(Reply(Status.OK, encode_access(access)))

    async def _read_barrier(self) -> bytes:
        """Wait for a read barrier. Return b"" on success, or else the encoded error reply."""
        try:
            async with asyncio.timeout(HANDLER_SECONDS):
                await self._rsm.read()
        except (RaftError, TimeoutError) as error:
            return encode_reply(self._error_reply(error))
        return b""

    async def _handle_change(self, body: bytes) -> bytes:
        if len(body) > COMMAND_BYTES_MAX:
            raise Refused("INVALID_ARGUMENT", f"commands are limited to {COMMAND_BYTES_MAX} bytes")
        _decoded(decode_command, body)
        try:
            async with asyncio.timeout(HANDLER_SECONDS):
                result = await self._rsm.submit(body)
        except TimeoutError:
            return encode_reply(Reply(Status.UNKNOWN))
        except RaftError as error:
            return encode_reply(self._error_reply(error))
        assert isinstance(result, CommandResult), result
        return encode_reply(Reply(Status.OK, encode_result(result)))

    async def _handle_watch(self, body: bytes) -> bytes:
        watch = _decoded(decode_watch, body)
        deadline = self._loop.time() + watch.wait_ms / 1000
        while True:
            if self._closed or not self._rsm.is_leader:
                return encode_reply(self._error_reply(NotLeader(self._rsm.replica.leader)))
            view = self._machine.view
            has_changed = (
                view.config.number > watch.number
                or view.directory.version > watch.directory_version
            )
            left = deadline - self._loop.time()
            if has_changed:
                return self._encoded_view(view)
            if left <= 0 or len(self._watches) >= WATCHES_MAX:
                return UNCHANGED_REPLY
            await self._wait_for_change(min(left, LEADER_CHECK_SECONDS))

    def _encoded_view(self, view: View) -> bytes:
        """Return the encoded reply for `view`, cached because every node gets the same one."""
        if self._last_encoded is None or self._last_encoded[0] is not view:
            self._last_encoded = (view, encode_reply(Reply(Status.OK, encode_reply_view(view))))
        return self._last_encoded[1]

    async def _wait_for_change(self, seconds: float) -> None:
        """Wait for the next change of the view, for at most `seconds`."""
        woken: asyncio.Future[None] = self._loop.create_future()
        self._watches[woken] = None
        timer = self._loop.call_later(seconds, resolve_future, woken, None)
        try:
            await woken
        finally:
            timer.cancel()
            self._watches.pop(woken, None)

    def _wake_watches(self) -> None:
        watches, self._watches = self._watches, {}
        for woken in watches:
            resolve_future(woken, None)

    def _error_reply(self, error: Exception) -> Reply:
        match error:
            case NotLeader():
                leader = error.leader or self._rsm.replica.leader
                address = self._client_address(leader) if leader is not None else ""
                return Reply(Status.NOT_LEADER, address.encode())
            case Unavailable() | Overloaded() | ReplicaStopped() | TimeoutError():
                return Reply(Status.UNAVAILABLE)
            case OutcomeUnknown():
                return Reply(Status.UNKNOWN)
            case _:
                raise error

    def _registered_address(self, member: Member) -> str:
        addresses = self._machine.view.directory.nodes.get(member.node)
        return addresses.client if addresses is not None else ""

    # Sessions

    async def _expire_idle_sessions(self) -> None:
        """Periodically expire the sessions that have not been used since the previous check."""
        before: dict[int, int] = {}
        while True:
            await asyncio.sleep(self._session_idle_seconds)
            if not self._rsm.is_leader:
                before = {}
                continue
            now = self._machine.session_activity()
            idle = tuple(pair for pair in now.items() if before.get(pair[0]) == pair[1])
            before = now
            if not idle:
                continue
            try:
                command = ExpireSessions(idle[:EXPIRE_SESSIONS_MAX])
                await self._rsm.submit(encode_command(command))
            except RaftError as error:  # the next check finds them again
                log.info("could not expire sessions: %s", error)


def _decoded[T](decode: Callable[[bytes], T], body: bytes) -> T:
    try:
        return decode(body)
    except (BadConfig, StopReplica) as bad:
        raise Refused("INVALID_ARGUMENT", f"invalid request: {bad}") from bad
