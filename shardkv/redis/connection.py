"""A Redis client connection: its settings, its user and how it closes.

Its input passes through `flow_control.py`, `dispatcher.py` starts the commands, and their replies
leave through `reply_queue.py`.
"""

import asyncio
import logging
from typing import Final, cast

from labrpc.grpc.direct.tls_port import has_certificate
from shardkv.errors import InvalidCredentials, Overloaded, Unavailable
from shardkv.redis.accounts import Account
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.disconnects import GAVE_UP_SECONDS, TRANSITIONS, LingeringClose, Phase, Trigger
from shardkv.redis.dispatcher import Dispatcher
from shardkv.redis.errors import NO_AUTH, loading_reply
from shardkv.redis.flow_control import STUCK_SECONDS, FlowControl
from shardkv.redis.gateway import Gateway
from shardkv.redis.pubsub import Subscriber
from shardkv.redis.server_commands import ARITIES, NO_AUTH_COMMANDS, WHILE_LOADING, user_name

log = logging.getLogger("shardkv.redis")
NAME_BYTES_MAX: Final = 64
"""A user name is truncated to this length, which is 1 more than the longest valid name."""


class Connection(asyncio.Protocol):
    """One client connection.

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
        self.dispatcher = Dispatcher(self, self.flow)
        self.replies = self.dispatcher.replies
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
        if self.phase.is_aborted or self.flow.is_blocked:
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
        if self.flow.is_blocked or self.phase.is_aborted or self.phase.is_lingering or is_tls:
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
        """The account that commands run as, with the user's store client and caches."""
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
        flags = b"b" if self.flow.is_blocked else b""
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
