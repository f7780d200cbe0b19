"""A Redis client connection: pipelining, reply ordering and backpressure.

**Invariant: a connection's commands take effect in the order in which they were sent.** It has only
one piece of work in flight: a single command, or a batch of pipelined commands, which takes effect
at one instant (`executor.py`). Speed comes from batches, and from the frames (batched RPCs) and
transactions that the connections share.

If a client sends faster than it is served, the gateway pauses reading. The exception is a *stuck*
connection, one that is not reading its replies or is blocked on a key. The gateway keeps reading
from it, up to a limit, because the client may send its whole pipeline before it reads, or may
disconnect while it is blocked.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar, cast

from labrpc.calls import Caller
from labrpc.grpc.direct.tls_port import has_certificate
from shardkv.common.limits import BYTES_PER_COST, KIB, MIB
from shardkv.errors import (
    DiskFull,
    InvalidCredentials,
    IsAFile,
    NotANumber,
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    ShardKVError,
    Unavailable,
    UniqueCheckNeeded,
    VersionMismatch,
)
from shardkv.redis import fast_path
from shardkv.redis.accounts import Account
from shardkv.redis.admission import Turns
from shardkv.redis.commands.blocking import KINDS, can_block
from shardkv.redis.commands.table import COMMANDS, SCRIPTS, Call, check_arity
from shardkv.redis.data.replies import (
    NULL_ARRAY,
    OK,
    QUEUED,
    ErrorReply,
    Reply,
    encode,
    estimate_size,
)
from shardkv.redis.data.rows import store_key
from shardkv.redis.disconnects import GAVE_UP_SECONDS, TRANSITIONS, LingeringClose, Phase, Trigger
from shardkv.redis.errors import COMMAND_ERRORS, NO_AUTH, error_reply_for, loading_reply
from shardkv.redis.evaluation import needs_space
from shardkv.redis.gateway import Gateway
from shardkv.redis.keyspace_commands import FLUSH_COMMANDS, KEYSPACE_COMMANDS, check_permissions
from shardkv.redis.outages import Deadline, Disconnect, is_outage, retry_pause, waits_for_store
from shardkv.redis.parsing import MalformedRequest, OversizedRequest, Parser, single_get_or_set
from shardkv.redis.pubsub import (
    SUBSCRIPTIONS,
    UNSENT_BYTES_MAX,
    Subscriber,
    check_subscribed,
    time_subscriptions,
)
from shardkv.redis.server_commands import (
    ARITIES,
    LOGIN_COMMANDS,
    NO_AUTH_COMMANDS,
    SERVER_COMMANDS,
    TRANSACTIONS,
    WHILE_LOADING,
    user_name,
    wait_for_replicas,
)
from shardkv.redis.transaction import Positions, QueuedCommand, TransactionState

T = TypeVar("T")
log = logging.getLogger("shardkv.redis")
WAITING_MAX: Final = 1_024
"""Number of queued requests on a connection at which the gateway pauses reading."""
WAITING_BYTES_MAX: Final = 4 * MIB
AHEAD_BYTES_MAX: Final = 64 * MIB
"""Read-ahead limit for one stuck connection."""
ALL_AHEAD_BYTES_MAX: Final = 128 * MIB
"""Read-ahead limit for all stuck connections together."""
STUCK_SECONDS: Final = 30.0
"""A stuck connection at its read-ahead limit is closed after reading no replies for this long.

This is also how long the commands of a disconnected client keep running.
"""
PARSED_BYTES_MAX: Final = 256 * KIB
"""Maximum amount of read-ahead input that is parsed in one event loop iteration."""
IN_FLIGHT_MAX: Final = 256
IN_FLIGHT_MIN: Final = 4
"""Lower bound on a connection's window, which limits its batches; `IN_FLIGHT_MAX` is the upper.

The window shrinks as replies get longer, because a request of a few bytes can return a megabyte.
"""
BATCH_BYTES_MAX: Final = 256 * KIB
LARGE_REPLY_BYTES: Final = 64 * KIB
"""Larger replies take turns, because many clients can get one in the same iteration."""
NAME_BYTES_MAX: Final = 64
"""A user name is truncated to this length, which is 1 more than the longest valid name."""
PLAIN: Final = {(b"GET", 2): "get", (b"get", 2): "get", (b"SET", 3): "set", (b"set", 3): "set"}
ENDS_MULTI: Final = frozenset({"exec", "discard", "reset", "quit"})
FROM_BROWSERS: Final = frozenset({"post", "host:"})
"""A web page can make a browser send these words, followed by commands (cross-protocol attack)."""
SLOW_PATH_ERRORS: Final = (
    fast_path.NeedsSlowPath,
    VersionMismatch,
    NotANumber,
    IsAFile,
    UniqueCheckNeeded,
)
"""Errors after which a fast-path command is retried on the slow path."""


class ReplySlot:
    """A position in the reply order, and the encoded reply once it is ready.

    A `protocol` of 0 means that the reply is suppressed.
    """

    __slots__ = ("data", "protocol", "started_at")

    def __init__(self, protocol: int, started_at: float) -> None:
        self.protocol = protocol
        self.started_at = started_at
        self.data: bytes | None = None


class Connection(asyncio.Protocol):
    """One client connection: its settings, its user and how it closes.

    Args:
        waited: For how long the first request has waited for the connection to be accepted.

    Attributes:
        name: The name set by CLIENT SETNAME.
        library: The library name and version set by CLIENT SETINFO.
        db: The selected database.
        replies_to_skip: The number of upcoming replies that CLIENT REPLY suppresses.
        connected_at: When the client connected, according to the gateway's timer.
        user: The account that commands run as, or None until the client is admitted.
        passed_cert_check: False if the client lacks a required certificate, so it must log in.
    """

    transport: asyncio.Transport  # Set by `connection_made`, before any other call.

    def __init__(self, gateway: Gateway, waited: float = 0.0) -> None:
        self.gateway = gateway
        self.id = 0
        self.user: Account | None = None
        self.passed_cert_check = False
        self.address = b""
        self.name = b""
        self.library: dict[bytes, bytes] = {}
        self.db = 0
        self.protocol = 2
        self.replies_to_skip = 0
        self.connected_at = self._last_read_at = gateway.timer()
        self._input_age = waited
        self.phase = Phase.OPEN  # Only `advance` changes it.
        self._lingering: LingeringClose | None = None
        self.flow = FlowControl(self)
        self.replies = ReplyQueue(self)
        self.dispatcher = Dispatcher(self, self.flow, self.replies)
        self.subscriber = Subscriber(self.replies.push, self.replies.add_last, gateway.clock)

    # Transport callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports are not subclasses.
        self.transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        self.address = f"{peer[0]}:{peer[1]}".encode() if isinstance(peer, tuple) else b"unix"
        self.passed_cert_check = has_certificate(transport)
        self.id = self.gateway.register(self)
        self.set_user(self._default_user)
        if not self.id:
            # Wire format: redis-py compares the whole text.
            self.replies.add_last(ErrorReply("ERR max number of clients reached"))

    def connection_lost(self, error: Exception | None) -> None:
        """Finish the commands that were already received, as `eof_received` does.

        Until they finish, the connection stays registered, so that closing its account or the
        gateway also stops it.
        """
        self.gateway.slow_readers.discard(self.transport)
        self._abandon_if_timed_out()
        self.advance(Trigger.LOST)
        if not self.phase.is_aborted:
            self.gateway.connections_vacated += 1
        if self._lingering is not None:
            self._lingering.cancel()
        self.flow.cancel_stall_timer()
        if self.phase.is_aborted or self.dispatcher.is_blocked:
            self.release()
            return
        self.flow.stall_timer = asyncio.get_running_loop().call_later(
            STUCK_SECONDS, self._drop_pending_commands
        )
        self.resume_writing()

    def advance(self, trigger: Trigger) -> None:
        self.phase = TRANSITIONS[trigger].get(self.phase, self.phase)

    def _abandon_if_timed_out(self) -> None:
        """Send nothing more for a client that closes because it has waited too long for a reply."""
        turns = self.dispatcher.turns
        if self.phase.is_eof or not (self.replies.slots or turns.waiting):
            return
        since = max(self.replies.sent_at, self._last_read_at)  # Includes the wait for admission.
        if self.replies.slots:
            oldest = self.replies.slots[0]
            expects_reply = bool(oldest.protocol)
            since = min(since, max(oldest.started_at, self._last_read_at))
        else:
            expects_reply = not self.replies_to_skip
        if expects_reply and self.gateway.timer() - since >= GAVE_UP_SECONDS:
            turns.record_timeout()
            self._withdraw_commands()

    def _withdraw_commands(self) -> None:
        """Drop the queued commands and cancel those in flight, since the client may resend them."""
        self.advance(Trigger.ABORT)
        self.close_after_replies()
        if self.dispatcher.task is not None:
            self.dispatcher.task.cancel()

    def disconnect(self, reason: Exception) -> None:
        """Send the completed replies and drop the connection, as a failing Redis does."""
        if not self.phase.is_aborted:
            log.warning(
                "closing the connection of %s because the cluster is unavailable: %s",
                self.address.decode(),
                reason,
            )
        self._withdraw_commands()
        self.replies.flush()
        self.abort()

    def close_transport(self) -> None:
        """Close after the last reply, or linger if the client may still be sending."""
        if self.phase is Phase.REJECTING:
            self.advance(Trigger.FLUSHED)
            self.subscriber.unsubscribe_all()
            self._lingering = LingeringClose(self.transport)
        else:
            self.transport.close()

    def _drop_pending_commands(self) -> None:
        log.warning(
            "dropping the pending commands of %s: they did not finish in time after it "
            "disconnected",
            self.address.decode(),
        )
        self.release()

    def release(self) -> None:
        self.close_after_replies()
        self.flow.cancel_stall_timer()
        self.flow.add_buffered_bytes(-self.flow.buffered_bytes)
        self.dispatcher.turns.discard_running()
        self.dispatcher.transaction.clear()
        if self.dispatcher.task is not None:
            self.dispatcher.task.cancel()
        self.subscriber.unsubscribe_all()
        # Keep `self.user`, because in-flight commands continue under that account.
        if self.user is not None:
            self.user.connections.pop(self, None)
            self.user.was_used |= self.has_run_commands
        self.gateway.unregister(self)

    def eof_received(self) -> bool:
        """Run the commands already received, even if the client will not read the replies.

        Blocking commands are the exception, because they would pop an element that no client
        receives. So is a client that has timed out, because it may retry its commands.
        """
        self._abandon_if_timed_out()
        is_tls = self.transport.get_extra_info("ssl_object") is not None
        if self.dispatcher.is_blocked or self.phase.is_aborted or self.phase.is_lingering or is_tls:
            return False
        self.advance(Trigger.EOF)
        self.dispatcher.process_requests()
        return True

    def pause_writing(self) -> None:
        self.gateway.slow_readers.add(self.transport)
        self.flow.is_write_paused = True
        self.flow.drained.clear()
        self.dispatcher.turns.discard_running()
        self.flow.update()

    def resume_writing(self) -> None:
        self.gateway.slow_readers.discard(self.transport)
        self.flow.is_write_paused = False
        self.flow.drained.set()
        self.dispatcher.process_requests()

    def data_received(self, data: bytes) -> None:
        if self.phase.is_closing:
            if self._lingering is not None:
                self._lingering.has_input = True
            return
        self._last_read_at = self.gateway.timer() - self._input_age
        self._input_age = 0.0
        if not self.dispatcher.try_without_queue(data):
            self.flow.receive(data)
            self.dispatcher.process_requests()

    # Authentication

    @property
    def account(self) -> Account:
        """The account that commands run as, with the user's clerk and caches."""
        assert self.user is not None, "unauthenticated connections must be rejected earlier"
        return self.user

    @property
    def _default_user(self) -> Account | None:
        return self.gateway.accounts.anonymous if self.passed_cert_check else None

    @property
    def needs_auth(self) -> bool:
        """Whether the client must authenticate before it can run commands."""
        if self.user is not None or self._default_user is not None:
            return False
        return not self.passed_cert_check or self.gateway.accounts.failure is None

    @property
    def has_run_commands(self) -> bool:
        """Whether the client's last command was anything other than AUTH or HELLO."""
        return self.dispatcher.last_command not in ("NULL", "auth", "hello")

    def set_user(self, user: Account | None) -> None:
        """Switch to another account. No command may be in flight."""
        if self.user is not None:
            self.user.connections.pop(self, None)
        self.user = user
        if user is not None:
            user.connections[self] = None

    async def log_in(self, name: bytes | None, secret: bytes) -> None:
        """Authenticate the connection. On `ErrorReply` or `ShardKVError`, its user is unchanged."""
        # The subscriptions would keep receiving messages as the previous user.
        if self.is_subscribed:
            raise ErrorReply("ERR cannot log in while the connection has subscriptions")
        host = self.address.rpartition(b":")[0].decode()
        named = None if name is None else name[:NAME_BYTES_MAX].decode("utf-8", "replace")
        accounts = self.gateway.accounts
        try:
            user = await accounts.login(named, secret.decode("utf-8", "replace"), host)
        except Overloaded:
            raise
        except Unavailable as error:
            raise loading_reply(error) from None
        if user is None and not self.passed_cert_check:
            raise InvalidCredentials
        self.set_user(user or self._default_user)

    def check_authenticated(self, name: str) -> None:
        """Raise `ErrorReply` if the connection has no account and the command requires one."""
        self.set_user(self.user or self._default_user)
        if self.user is not None or name in NO_AUTH_COMMANDS or name not in ARITIES:
            return
        failure = self.gateway.accounts.failure
        if failure is None or not self.passed_cert_check:
            raise ErrorReply(NO_AUTH)
        if name not in WHILE_LOADING:
            raise loading_reply(failure)

    def close_gracefully(self) -> None:
        """Close the connection after replying to its in-flight commands."""
        self.close_after_replies()
        self.replies.flush()

    # Operations used by commands

    @property
    def is_subscribed(self) -> bool:
        return bool(self.subscriber.topics)

    def reset(self) -> None:
        """Restore the connection's initial state."""
        self.subscriber.unsubscribe_all()
        self.db = 0
        self.protocol = 2
        self.name = b""
        self.replies_to_skip = 0
        self.dispatcher.transaction.clear()
        self.set_user(self._default_user)

    def close_after_replies(self) -> None:
        self.advance(Trigger.CLOSE)
        self.dispatcher.turns.cancel_wait()
        self.flow.requests.clear()
        self.flow.unparsed.clear()

    def abort(self) -> None:
        """Close the connection immediately, as on shutdown, and drop its queued commands."""
        self.advance(Trigger.ABORT)
        if self.phase.is_disconnected:
            self.release()
        else:
            self.transport.abort()

    def client_info(self) -> bytes:
        """Return the connection's line for `CLIENT LIST`."""
        now = self.gateway.timer()
        queue = self.dispatcher.transaction.queue
        flags = b"b" if self.dispatcher.is_blocked else b""
        if self.is_subscribed:
            flags += b"P"
        if queue is not None:
            flags += b"x"
        fields = {
            b"id": b"%d" % self.id,
            b"addr": self.address,
            b"name": self.name,
            b"age": b"%d" % (now - self.connected_at),
            b"idle": b"%d" % (now - self._last_read_at),
            b"flags": flags or b"N",
            b"db": b"%d" % self.db,
            b"sub": b"%d" % len(self.subscriber.topics),
            b"multi": b"%d" % (-1 if queue is None else len(queue)),
            b"cmd": self.dispatcher.last_command.encode(),
            b"user": user_name(self),
            b"resp": b"%d" % self.protocol,
            **self.library,
        }
        return b" ".join([key + b"=" + value for key, value in fields.items()])


class FlowControl:
    """Buffers and parses a connection's input, and pauses reading when there is too much.

    Input keeps its order: `requests`, then the partial request in `parser`, then `unparsed`.
    Every change of `buffered_bytes` is also applied to the gateway's `held_bytes`.
    """

    def __init__(self, conn: Connection) -> None:
        self._conn = conn
        self._gateway = conn.gateway
        self.parser = Parser()
        self.requests: deque[list[bytes]] = deque()
        self.unparsed = bytearray()
        # The size of `unparsed`, plus the input received since the queue was last empty.
        self.buffered_bytes = 0
        self.stall_timer: asyncio.TimerHandle | None = None  # See `STUCK_SECONDS`.
        self.is_write_paused = False  # The client is not reading.
        self.drained = asyncio.Event()  # Set when writing resumes.
        self.protocol_error = ErrorReply("ERR Protocol error")  # The final reply after bad input.

    def receive(self, data: bytes) -> None:
        self.add_buffered_bytes(len(data))
        if self.is_backlogged:
            self.unparsed += data
        else:
            self.parse(data)

    def parse(self, data: bytes) -> None:
        """Parse `data` and queue the requests that it completes."""
        requests: list[list[bytes]] = []
        try:
            if self._gateway.is_overfull:
                raise MalformedRequest("the gateway's request buffers are full")
            if self.parser.stalled and self._conn.needs_auth and not data:
                raise MalformedRequest(self.parser.stalled)
            self.parser.is_unauthenticated = self._conn.needs_auth
            self.parser.feed(data, requests)
        except MalformedRequest as error:
            requests.append([])  # An empty request marks the protocol error.
            self.protocol_error = ErrorReply(f"ERR Protocol error: {error}")
        else:
            time_subscriptions(requests, self._gateway.clock)
        self.requests.extend(requests)

    def parse_buffered(self) -> None:
        """Parse the next part of the read-ahead buffer. The request queue must be empty."""
        self.count_only_unparsed()
        data = bytes(self.unparsed[:PARSED_BYTES_MAX])
        del self.unparsed[:PARSED_BYTES_MAX]
        self.parse(data)

    @property
    def is_backlogged(self) -> bool:
        """Whether new input is buffered instead of being parsed immediately."""
        return bool(
            self.unparsed
            or len(self.requests) > WAITING_MAX
            or (self.requests and self.buffered_bytes > WAITING_BYTES_MAX)
            or self.parser.stalled
        )

    @property
    def _can_read_ahead(self) -> bool:
        if self._conn.user is None or self._gateway.held_bytes >= ALL_AHEAD_BYTES_MAX:
            return False
        return self.buffered_bytes < AHEAD_BYTES_MAX

    def update(self) -> None:
        """Pause or resume reading."""
        transport = self._conn.transport
        if self._conn.phase.is_eof or self._conn.phase.is_lingering or transport.is_closing():
            return
        is_stuck = self.is_write_paused or self._conn.dispatcher.is_blocked
        if not self.is_backlogged:
            if is_stuck or not self.requests:
                transport.resume_reading()
        elif is_stuck and self._can_read_ahead:
            transport.resume_reading()
        else:
            transport.pause_reading()
            if is_stuck:
                self.stall_timer = self.stall_timer or asyncio.get_running_loop().call_later(
                    STUCK_SECONDS, self._abort_if_stalled, transport.get_write_buffer_size()
                )
                return
        self.cancel_stall_timer()

    def _abort_if_stalled(self, unsent: int) -> None:
        """Abort the connection if its `unsent` output has not drained, which indicates a deadlock.

        No reply has been written since the timer started, so an unchanged buffer size means that
        the client and the gateway are waiting for each other.
        """
        self.stall_timer = None
        if self._can_read_ahead or self._conn.transport.get_write_buffer_size() != unsent:
            self.update()
            return
        log.warning(
            "closing the connection of %s: it has pipelined %d bytes of requests and is not "
            "reading replies",
            self._conn.address.decode(),
            self.buffered_bytes,
        )
        self._conn.abort()

    def cancel_stall_timer(self) -> None:
        if self.stall_timer is not None:
            self.stall_timer.cancel()
            self.stall_timer = None

    def add_buffered_bytes(self, count: int) -> None:
        self.buffered_bytes += count
        self._gateway.held_bytes += count

    def count_only_unparsed(self) -> None:
        """Count only the input that is not yet a complete request."""
        unparsed = self.parser.held_bytes + len(self.unparsed)
        self.add_buffered_bytes(unparsed - self.buffered_bytes)


class ReplyQueue:
    """Sends replies in request order."""

    def __init__(self, conn: Connection) -> None:
        self._conn = conn
        self._gateway = conn.gateway
        self.slots: deque[ReplySlot] = deque()
        self.window = 16 * IN_FLIGHT_MIN  # The most replies that are computed before a flush.
        self.sent_at = 0.0

    def reserve(self) -> ReplySlot:
        slot = ReplySlot(self._conn.protocol, self._gateway.timer())
        if self._conn.replies_to_skip:
            self._conn.replies_to_skip -= 1
            slot.protocol = 0
        self.slots.append(slot)
        return slot

    def add(self, reply: Reply) -> None:
        self.fill(self.reserve(), reply)

    def fill(self, slot: ReplySlot, reply: Reply) -> None:
        if not slot.protocol or self._conn.phase.is_disconnected:
            slot.data = b""
            return
        try:
            slot.data = data = encode(reply, slot.protocol)
        except ErrorReply as too_long:
            slot.data = data = encode(too_long)
        if data and data[0] == 45:  # "-" starts an error reply.
            self._gateway.count_error(data)

    def push(self, message: Reply) -> None:
        """Send a push message. All earlier replies have already been written."""
        transport = self._conn.transport
        if not transport.is_closing():
            transport.write(encode(message, self._conn.protocol))
            if transport.get_write_buffer_size() > UNSENT_BYTES_MAX:
                transport.abort()

    def add_last(self, reply: Reply) -> None:
        self.add(reply)
        self._conn.close_gracefully()

    def flush(self) -> None:
        """Send the completed replies, up to the first one that is still pending."""
        ready: list[bytes] = []
        slots = self.slots
        now, observe = self._gateway.timer(), self._gateway.latency.observe
        while slots and (data := slots[0].data) is not None:
            ready.append(data)
            # Time spent blocked on a key does not count as latency.
            if started_at := slots.popleft().started_at:
                observe(now - started_at)
        if ready:
            self.sent_at = now
            if (turns := self._conn.dispatcher.turns).running:
                turns.release_finished()
        transport, phase = self._conn.transport, self._conn.phase
        if phase.is_disconnected or phase.is_lingering or transport.is_closing():
            return
        if ready:
            self._conn.flow.cancel_stall_timer()
            data = b"".join(ready)
            capacity = WAITING_BYTES_MAX * len(ready) // max(len(data), 1)
            self.window = max(min(capacity, 2 * self.window, IN_FLIGHT_MAX), IN_FLIGHT_MIN)
            transport.write(data)
        if self._conn.phase.is_closing and not slots:
            self._conn.close_transport()


class Dispatcher:
    """Starts a connection's requests in order, and reserves each reply when its request starts.

    No request starts while `task`, the connection's work in flight, is set.
    """

    def __init__(self, conn: Connection, flow: FlowControl, replies: ReplyQueue) -> None:
        self._conn = conn
        self._gateway = conn.gateway
        self._flow = flow
        self._replies = replies
        self.task: asyncio.Future[Any] | None = None
        self.is_blocked = False  # `task` is waiting for a key.
        self.transaction = TransactionState(conn.gateway)
        self.last_command = "NULL"
        self._admission = conn.gateway.admission
        self.turns = Turns(self._admission, self)

    def identity(self) -> object:
        return self._conn.address.rpartition(b":")[0], self._conn.user

    def reject_next(self, error: Overloaded, *, disconnect: bool) -> None:
        """Fail the first queued request, which has not been admitted in time."""
        if disconnect:
            self._conn.disconnect(error)
        else:
            self._flow.requests.popleft()
            self._replies.add(error_reply_for(error))

    def try_without_queue(self, data: bytes) -> bool:
        """Start `data` if it is exactly one plain GET or SET and the connection is idle.

        Clients that do not pipeline send most commands this way. Such a command has nothing to wait
        for and leaves no input behind, so it needs neither the queue nor flow control.
        """
        flow = self._flow
        if self._replies.slots or flow.requests or flow.buffered_bytes or flow.is_write_paused:
            return False
        if self.task is not None or not flow.parser.is_idle or self._gateway.is_overfull:
            return False
        words = single_get_or_set(data)
        if words is None:
            return False
        name = PLAIN[words[0], len(words)]
        admission = self._admission
        queue = admission.reads if name == "get" else admission.writes
        cost = queue.sample(1 + len(data) // BYTES_PER_COST)
        if not cost:
            is_started = self._try_plain_get_or_set(name, words)
        else:
            has_turn = self.turns.try_begin(queue, cost)
            is_started = has_turn and self._try_plain_get_or_set(name, words)
            self.turns.end(self._replies.slots[0] if is_started else None)
        if not is_started:
            return False
        self.last_command = name
        self._gateway.commands[name] += 1
        return True

    def process_requests(self) -> None:
        """Start as many queued requests as possible, in order."""
        conn, flow, replies = self._conn, self._flow, self._replies
        waiting, has_parsed = flow.requests, False
        while self.task is None and not flow.is_write_paused:
            if not waiting:
                if conn.phase.is_closing or not (flow.parser.stalled or flow.unparsed):
                    break
                if flow.parser.stalled:
                    flow.parse(b"")  # Any preceding AUTH has finished by now.
                elif has_parsed:  # Yield to other connections first.
                    asyncio.get_running_loop().call_soon(self.process_requests)
                    break
                else:
                    flow.parse_buffered()
                    has_parsed = True
                continue
            if len(replies.slots) >= replies.window:
                replies.flush()
                if flow.is_write_paused or len(replies.slots) >= replies.window:
                    break
            if not waiting[0]:
                conn.advance(Trigger.BAD_INPUT)
                replies.add_last(flow.protocol_error)
                break
            if not self._take_turn():
                break
        if not waiting and flow.buffered_bytes:
            flow.count_only_unparsed()
        if conn.phase.is_eof and not (waiting or flow.is_backlogged):
            conn.advance(Trigger.CLOSE)
        replies.flush()
        flow.update()
        if conn.phase.is_disconnected and conn.phase.is_closing and self.task is None:
            conn.release()

    def _take_turn(self) -> bool:
        """Start the next request or batch. Return False if it must wait for admission."""
        waiting, slots = self._flow.requests, self._replies.slots
        queue = self._admission.queue_for(waiting[0], in_multi=self.transaction.queue is not None)
        if queue is None or self._conn.user is None:
            self._dispatch(waiting.popleft())
            return True
        if not self.turns.begin(queue, waiting[0]):
            if self._conn.phase.is_eof and self._admission.needs_client(waiting[0]):
                self._admission.record_abandoned()
                self._conn.close_after_replies()
            return False
        before = len(slots)
        self._dispatch(waiting.popleft())
        self.turns.end(None if self.task is None else slots[-1], len(slots) - before)
        return True

    def _dispatch(self, words: list[bytes]) -> None:
        """Start a request."""
        name = None if self._flow.requests else PLAIN.get((words[0], len(words)))
        if name is None or not self._try_plain_get_or_set(name, words):
            name = words[0].decode("utf-8", "replace").lower()
            self._dispatch_by_name(name, words)
        if name in ARITIES:
            self.last_command = name
            self._gateway.commands[name] += 1

    def _try_plain_get_or_set(self, command: str, words: list[bytes]) -> bool:
        """Start a plain GET or SET, the most common case. Return False to use normal dispatch."""
        user = self._conn.user
        if user is None or self.transaction.queue is not None or self._conn.subscriber.topics:
            return False
        db = self._conn.db
        cache = user.batcher.cache
        clock = self._gateway.clock
        call = Call(command, words[1:], db)
        try:
            name = store_key(words[1], db)
            if user.batcher.is_busy(name):
                return False
            if command == "get":
                pending = fast_path.start_get(user.kv, name, cache)
            else:
                pending = fast_path.start_command(user.kv, call, clock, cache, user.counters)
        except (ErrorReply, ShardKVError):  # Nothing was sent. Normal dispatch reports the error.
            return False
        if pending is not None:
            self._track(call, pending)
        return pending is not None

    def _track(self, call: Call, pending: fast_path.PendingCall) -> None:
        """Make a fast-path command the work in flight."""
        self.task = pending.future
        slot = self._replies.reserve()
        self.task.add_done_callback(partial(self._on_fast_path_done, slot, call, pending))

    def _dispatch_by_name(self, name: str, words: list[bytes]) -> None:
        try:
            if self._conn.user is None:
                self._conn.check_authenticated(name)
            if self._conn.subscriber.topics and self._conn.protocol == 2 and name:
                check_subscribed(name)
            if self.transaction.queue is not None and name not in ENDS_MULTI:
                self.transaction.reserve(words)
            if name in COMMANDS:
                self._start_key_command(name, words)
            elif name in TRANSACTIONS:
                check_arity(name, TRANSACTIONS[name], len(words))
                self._start_transaction_command(name, words[1:])
            elif name in SERVER_COMMANDS:
                self._start_server_command(name, words)
            elif name in LOGIN_COMMANDS:
                self._start_login(name, words)
            elif name in SUBSCRIPTIONS:
                self._start_subscription(name, words)
            elif name in KEYSPACE_COMMANDS:
                self._start_keyspace_command(name, words)
            elif name in FROM_BROWSERS:
                self._conn.close_after_replies()
            elif isinstance(words, OversizedRequest):
                raise ErrorReply(f"ERR request too large: {words.why}; nothing was done")
            else:
                raise _unknown_command_error(words)
        except ErrorReply as error:
            if name not in ("multi", "watch"):
                self.transaction.abort()
            self._replies.add(error)
        except ShardKVError as error:
            self._replies.add(error_reply_for(error))

    def _start_keyspace_command(self, name: str, words: Sequence[bytes]) -> None:
        handler, arity = KEYSPACE_COMMANDS[name]
        check_arity(name, arity, len(words))
        work = partial(handler, self._conn.account.keyspace, self._conn.db, words[1:])
        is_flush = name in FLUSH_COMMANDS
        if self.transaction.queue is None:
            check_permissions(name, self._conn.db, self._conn.account.identity)
            # A resent flush would also delete the keys that were written in the meantime.
            self._start_task(work if is_flush else partial(self._wait_out_outage, work))
        elif is_flush:
            raise ErrorReply(f"ERR {name.upper()} inside MULTI is not allowed")
        else:
            self.transaction.queue.append(Call(name, words[1:], self._conn.db))
            self._replies.add(QUEUED)

    def _start_login(self, name: str, words: Sequence[bytes]) -> None:
        """Run AUTH or HELLO as a barrier, so that every other command runs as the right user."""
        handler, arity = LOGIN_COMMANDS[name]
        check_arity(name, arity, len(words))
        if self.transaction.queue is not None:
            raise ErrorReply(f"ERR {name.upper()} inside MULTI is not allowed")

        async def work() -> Reply:
            reply = await handler(self._conn, words[1:])
            slot = self._replies.slots[-1]
            slot.protocol = slot.protocol and self._conn.protocol
            return reply

        self._start_task(work)

    def _start_subscription(self, name: str, words: Sequence[bytes]) -> None:
        check_arity(name, SUBSCRIPTIONS[name], len(words))
        if self.transaction.queue is not None:
            if name != "pubsub":
                raise ErrorReply(f"ERR {name.upper()} inside MULTI is not allowed")
            self.transaction.queue.append(Call(name, words[1:]))
            self._replies.add(QUEUED)
        elif name == "pubsub":
            work = partial(self._conn.account.subscribers.pubsub, words[1:])
            self._start_task(lambda: self._wait_out_outage(work))
        else:
            self._start_task(lambda: self._change_subscriptions(words))

    async def _change_subscriptions(self, words: Sequence[bytes]) -> Reply:
        try:
            return await self._conn.subscriber.handle_command(
                self._conn.account.channels, words, self._flow.requests
            )
        except ShardKVError as error:
            if is_outage(error):  # It may have dropped the other subscriptions, so do not retry.
                raise Disconnect(str(error)) from error
            raise

    def _start_server_command(self, name: str, words: Sequence[bytes]) -> None:
        handler, arity = SERVER_COMMANDS[name]
        check_arity(name, arity, len(words))
        run = partial(handler, self._conn, words[1:])
        queue = self.transaction.queue
        wants_keyspace = name == "info" and b"keyspace" in map(bytes.lower, words)
        if queue is not None and name not in ENDS_MULTI:
            if name == "select":  # It takes effect now, for the commands that are queued after it.
                reply = run()
                queue.append(lambda: reply)
            else:
                queue.append(run)
            self._replies.add(QUEUED)
        elif wants_keyspace and self._conn.user is not None:
            self._start_task(lambda: self._info_with_keyspace(run()))
        elif name == "wait":
            self._start_task(partial(wait_for_replicas, self._conn, words[1:]))
        else:
            self._replies.add(run())

    async def _info_with_keyspace(self, info: bytes) -> Reply:
        """Append the Keyspace section to an INFO reply.

        This lists all keys, so it is done only if the client requests that section by name. Many
        clients send a plain INFO when they connect.
        """
        with suppress(PermissionDenied):  # Do not reveal keys that this user may not read.
            info += await self._wait_out_outage(self._conn.account.keyspace.keyspace_info)
        return info

    def _start_key_command(self, name: str, words: Sequence[bytes]) -> None:
        check_arity(name, COMMANDS[name].arity, len(words))
        call = Call(name, words[1:], self._conn.db)
        if self.transaction.queue is not None:
            self.transaction.queue.append(call)
            self._replies.add(QUEUED)
        elif name in KINDS and can_block(name, call.args):
            self._start_blocking_command(call)
        else:
            calls = self._take_batch(call)
            if len(calls) == 1 and (pending := self._try_fast_path(call)):
                self._track(call, pending)
            else:
                slots = [self._replies.reserve() for _ in calls]
                self.task = asyncio.ensure_future(self._run_batch(calls, slots))

    def _start_blocking_command(self, call: Call) -> None:
        if self._conn.phase.is_eof:
            self._conn.close_after_replies()
            return
        waiters = self._conn.account.waiters
        self._start_task(lambda: waiters.run_blocking(self._conn.id, call))
        self.is_blocked = True
        self._replies.slots[-1].started_at = 0.0

    def _try_fast_path(self, call: Call) -> fast_path.PendingCall | None:
        user, clock = self._conn.account, self._gateway.clock
        keys = call.declared_keys()
        # Joining a busy key's next round costs nothing extra.
        if len(keys) != 1 or user.batcher.is_busy(store_key(keys[0], call.db)):
            return None
        try:
            return fast_path.start_command(user.kv, call, clock, user.batcher.cache, user.counters)
        except Overloaded:  # Requests pile up during an outage, and the slow path can wait.
            return None

    def _on_fast_path_done(
        self, slot: ReplySlot, call: Call, pending: fast_path.PendingCall, _: object
    ) -> None:
        try:
            result = pending.future.result()
            reply = pending.to_reply(result)
            if COMMANDS[call.name].flags == "readonly":
                if result.version:
                    self._gateway.accounts.lookups.hits += 1
                else:
                    self._gateway.accounts.lookups.misses += 1
        except asyncio.CancelledError:  # The client has timed out.
            return
        except Exception as error:
            waits = waits_for_store([call])
            if isinstance(error, SLOW_PATH_ERRORS) or (waits and is_outage(error)):
                pause = retry_pause(error) if isinstance(error, Overloaded) else 0.0
                self._finish_in_task(partial(self._retry_on_slow_path, call, pause, slot))
                return
            if waits and isinstance(error, OutcomeUnknown | Disconnect):
                self._conn.disconnect(error)
                return
            reply = error_reply(error)
        if type(reply) is bytes and len(reply) >= LARGE_REPLY_BYTES:
            self._finish_in_task(partial(self._set_replies, [reply], [slot]))
            return
        self.task = None
        self._replies.fill(slot, reply)
        if self._flow.requests or self._flow.buffered_bytes or self._conn.phase.is_eof:
            self.process_requests()
        else:
            self._replies.flush()

    def _finish_in_task(self, fill: Callable[[], Awaitable[None]]) -> None:
        """Let `fill` set the reply of a fast-path command."""

        async def finish() -> None:
            await fill()
            self.task = None
            self.process_requests()

        if not self._conn.phase.is_aborted:
            self.task = asyncio.ensure_future(finish())

    async def _retry_on_slow_path(self, call: Call, pause: float, slot: ReplySlot) -> None:
        """Run a command on the slow path after the fast path could not produce its reply."""
        if pause:
            await asyncio.sleep(pause)
        await self._run_and_set_replies(partial(self._execute_calls, [call]), [slot])

    # Slow path

    def _take_batch(self, first: Call) -> list[Call]:
        """Return this command and the queued ones that can run in one transaction with it."""
        calls, waiting = [first], self._flow.requests
        size = sum(map(len, first.args))
        # Blocked clients are served between commands, but not in a run that has a script.
        has_waiters = len(self._conn.account.waiters) > 0
        while waiting and (words := waiting[0]) and len(calls) < self._replies.window:
            name = words[0].decode("utf-8", "replace").lower()
            size += sum(map(len, words))
            if name not in COMMANDS or size > BATCH_BYTES_MAX or can_block(name, words):
                break
            if has_waiters and (name in SCRIPTS) != (first.name in SCRIPTS):
                break
            try:
                check_arity(name, COMMANDS[name].arity, len(words))
            except ErrorReply:
                break
            waiting.popleft()
            self._gateway.commands[name] += 1
            calls.append(Call(name, words[1:], first.db))
        return calls

    async def _run_batch(self, calls: Sequence[Call], slots: Sequence[ReplySlot]) -> None:
        """Run pipelined commands as one transaction.

        If they cannot run together, run each separately, waiting until the output buffer has space
        for its reply.
        """
        if not await self._run_and_set_replies(partial(self._execute_calls, calls), slots):
            for call, slot in zip(calls, slots, strict=True):
                if self._conn.phase.is_aborted:
                    break
                self.process_requests()
                if self._flow.is_write_paused:
                    await self._flow.drained.wait()
                await self._run_and_set_replies(partial(self._execute_calls, [call]), [slot])
        self._conn.subscriber.barrier()
        self.task = None
        self.process_requests()

    def _start_task(self, work: Callable[[], Awaitable[Reply]]) -> None:
        self.task = asyncio.ensure_future(self._run_task(work, self._replies.reserve()))

    async def _run_task(self, work: Callable[[], Awaitable[Reply]], slot: ReplySlot) -> None:
        async def replies() -> Sequence[Reply]:
            return [await work()]

        await self._run_and_set_replies(replies, [slot])
        if self.is_blocked or self.last_command == "exec":
            self._conn.subscriber.barrier()
        self.task, self.is_blocked = None, False
        self.process_requests()

    async def _run_and_set_replies(
        self, work: Callable[[], Awaitable[Sequence[Reply]]], slots: Sequence[ReplySlot]
    ) -> bool:
        """Run `work` and fill the slots with its replies. Return False if it returned none."""
        try:
            replies = await work()
        except Disconnect as reason:
            self._conn.disconnect(reason)
            return True
        except Exception as error:
            replies = [error_reply(error)] * len(slots)
        if not replies:
            return False
        await self._set_replies(replies, slots)
        return True

    async def _set_replies(self, replies: Sequence[Reply], slots: Sequence[ReplySlot]) -> None:
        """Fill the slots. Large replies wait for their turn, and are then sent at once."""

        def fill() -> None:
            for slot, reply in zip(slots, replies, strict=True):
                self._replies.fill(slot, reply)

        def fill_and_send() -> None:
            fill()
            self._replies.flush()

        if estimate_size(list(replies), LARGE_REPLY_BYTES) < LARGE_REPLY_BYTES:
            fill()
        else:
            await self._gateway.large_replies.run(fill_and_send, Caller(self))

    async def _wait_out_outage(self, work: Callable[[], Awaitable[T]]) -> T:
        return await Deadline(self._conn.account.batcher.executor.timeout).run(work)

    async def _execute_calls(self, calls: Sequence[Call]) -> Sequence[Reply]:
        """Run commands as one transaction. Return no replies if they must run separately."""
        batcher, replies = self._conn.account.batcher, None
        try:
            if len(calls) > 1 and all(call.name == "get" for call in calls):
                replies = await batcher.executor.get_strings(calls)
            replies = replies or await batcher.run(calls)
        except COMMAND_ERRORS as error:
            return [] if len(calls) > 1 else [error_reply(error)]
        except ShardKVError as error:
            refusal, rest = error_reply_for(error), [c for c in calls if not needs_space(c)]
            if not (isinstance(error, DiskFull) and 0 < len(rest) < len(calls)):
                return [refusal] * len(calls)
            done = deque(await self._execute_calls(rest))  # Reads and deletes still work.
            return [refusal if needs_space(c) else done.popleft() for c in calls] if done else []
        assert replies is not None, "a run without watched keys always returns replies"
        return replies

    # Transactions

    def _start_transaction_command(self, name: str, args: Sequence[bytes]) -> None:
        transaction = self.transaction
        queued = transaction.queue
        if name == "multi":
            transaction.begin(self._conn.db)
            self._replies.add(OK)
        elif name == "watch":
            if queued is not None:
                raise ErrorReply("ERR WATCH inside MULTI is not allowed")
            names = [store_key(key, self._conn.db) for key in args]
            transaction.check_watch_limit(names)
            self._start_task(lambda: self._watch(names))
        elif name == "unwatch":
            if queued is None:
                transaction.unwatch()
                self._replies.add(OK)
            else:
                queued.append(lambda: OK)
                self._replies.add(QUEUED)
        elif queued is None:
            raise ErrorReply(f"ERR {name.upper()} without MULTI")
        elif name == "discard":
            transaction.clear()
            self._conn.db = transaction.original_db
            self._replies.add(OK)
        else:
            watched, missing = transaction.watched, transaction.missing
            transaction.clear()
            if transaction.is_aborted:
                self._conn.db = transaction.original_db
                # Wire format: Redis clients match the first word.
                raise ErrorReply("EXECABORT Transaction discarded because of previous errors.")
            self._start_task(lambda: self._execute_transaction(queued, watched, missing))

    async def _watch(self, names: Sequence[bytes]) -> Reply:
        reader = self._conn.account.batcher.executor.reader
        new = [name for name in names if name not in self.transaction.watched]
        try:
            versions = await self._wait_out_outage(partial(reader.read_versions, new))
        except ShardKVError:
            # The client has pipelined more commands, since WATCH never fails in Redis.
            if self._flow.requests or self._flow.unparsed:
                self.transaction.fail_watch()
            raise
        missing = dict.fromkeys([name for name in new if not versions[name]])
        self.transaction.watch(versions, await reader.unchanged_until(missing))
        return OK

    async def _execute_transaction(
        self, queued: Sequence[QueuedCommand], watched: dict[bytes, int], missing: Positions
    ) -> Reply:
        # A queued SELECT takes effect only if the transaction commits.
        db, self._conn.db = self._conn.db, self.transaction.original_db
        if None in missing.values():
            return NULL_ARRAY
        batcher = self._conn.account.batcher
        if missing:
            reader = batcher.executor.reader
            # The read waits for writes that have committed, but have not reached the change feed.
            await self._wait_out_outage(partial(reader.read_versions, [*missing]))
            if None in (await reader.unchanged_until(missing)).values():
                return NULL_ARRAY
        calls = [each for each in queued if isinstance(each, Call)]
        calls[:-1] = [call._replace(defers_waiters=True) for call in calls[:-1]]
        replies = await batcher.run(calls, watched)
        if replies is None:
            return NULL_ARRAY
        self._conn.db = db
        executed = iter(replies)
        return [
            next(executed) if isinstance(each, Call) else _run_local_command(each)
            for each in queued
        ]


def error_reply(error: Exception) -> ErrorReply:
    """Return the error reply for an exception."""
    if isinstance(error, ErrorReply):
        return error
    if isinstance(error, ShardKVError):
        return error_reply_for(error)
    log.error("unexpected error while running a command", exc_info=error)
    return ErrorReply("ERR internal error")


def _run_local_command(handler: Callable[[], Reply]) -> Reply:
    try:
        return handler()
    except ErrorReply as error:
        return error


def _unknown_command_error(words: Sequence[bytes]) -> ErrorReply:
    shown = [word[:128].decode("utf-8", "replace") for word in words[:20]]
    following = "".join([f"'{word}' " for word in shown[1:]])
    if shown == ["SHARDKV"]:  # Wire format: `shardkv_sim` recognizes a gateway by this text.
        following = "(see shardkv_version in INFO)"
    # Wire format: Redis clients match "ERR unknown command" to detect a missing command.
    return ErrorReply(f"ERR unknown command '{shown[0]}', with args beginning with: {following}")
