"""One client's connection: requests come in, answers leave in their order.

Commands go to the store side by side as long as their keys differ, so that what a client sends at
once shares frames and log entries. A command whose key is still busy waits, and so does all behind
it. What has no quick way waits for all before it, and then goes as one transaction with those
that follow at once. So a client always reads what it wrote.

A client that sends faster than it is served is not read for a while. But one that is *stuck* is
read on, up to a bound: it may send all before it reads, or leave while it waits for a key.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, cast

from shardkv.errors import (
    InvalidArgument,
    NotAllowed,
    NotANumber,
    Overloaded,
    ShardKVError,
    Unavailable,
    VersionMismatch,
    WrongLogin,
)
from shardkv.file_errors import IsAFile
from shardkv.limits import KIB, MIB, TRANSACTION_OPERATIONS_MAX
from shardkv.node.auth.node_tls import has_certificate
from shardkv.redis import fast_path
from shardkv.redis.commands.blocking import KINDS, may_wait
from shardkv.redis.commands.table import COMMANDS, Call, check_arity
from shardkv.redis.data.replies import (
    NULL_ARRAY,
    OK,
    QUEUED,
    REPLY_BYTES_MAX,
    Refused,
    Reply,
    encode,
)
from shardkv.redis.data.rows import name_of
from shardkv.redis.errors import NO_AUTH, loading, refusal
from shardkv.redis.keyspace_commands import WHOLE, check_rights
from shardkv.redis.parsing import Malformed, Parser
from shardkv.redis.pubsub import SUBSCRIPTIONS, UNSENT_BYTES_MAX, Subscriber, check_subscribed
from shardkv.redis.server_commands import (
    ABOUT,
    FOR_STRANGERS,
    LOGINS,
    SERVED,
    TRANSACTIONS,
    WHILE_LOADING,
    user_name,
)

if TYPE_CHECKING:
    from shardkv.redis.accounts import Account
    from shardkv.redis.gateway import Gateway

log = logging.getLogger("shardkv.redis")
WAITING_MAX: Final = 1_024
"""Requests of a connection that have come, and are not answered; then nothing more is read."""
WAITING_BYTES_MAX: Final = 4 * MIB
AHEAD_BYTES_MAX: Final = 64 * MIB
ALL_AHEAD_BYTES_MAX: Final = 128 * MIB
"""A stuck connection is read on until it holds the former, or all together hold the latter."""
STUCK_SECONDS: Final = 30.0
"""Then it is closed if it takes no answer for so long. And so long commands go on for a client that
has gone."""
PARSED_BYTES_MAX: Final = 256 * KIB
"""Of what was read ahead, in one turn of the loop."""
UNDER_WAY_MAX: Final = 256
UNDER_WAY_MIN: Final = 4
"""Commands of a connection that are begun and not answered: the fewer, the longer the last answers
were. A few bytes may ask for a megabyte."""
QUEUED_MAX: Final = 65_536
QUEUED_BYTES_MAX: Final = 8 * MIB
"""Of the commands behind MULTI."""
ALL_QUEUED_BYTES_MAX: Final = 64 * MIB
OWN_QUEUED_BYTES: Final = 16 * KIB
"""All connections share the former. A transaction up to the latter needs no room in it."""
WATCHED_MAX: Final = TRANSACTION_OPERATIONS_MAX
TOGETHER_MAX: Final = 128
"""Commands that go as one transaction because they came at once."""
TOGETHER_BYTES_MAX: Final = 256 * KIB
LONG: Final = frozenset({"lrange", "sort_ro"})
"""Reads whose answers may be far longer than a value. Several go together, within one bound."""
NAME_BYTES_MAX: Final = 64
"""Of a user's name, what is looked at: one more than any has."""
PLAIN: Final = {(b"GET", 2): "get", (b"get", 2): "get", (b"SET", 3): "set", (b"set", 3): "set"}
FROM_BROWSERS: Final = frozenset({"post", "host:"})
"""A web page can make its reader's browser send these, and commands behind them."""
GENERAL: Final = (fast_path.Unsure, VersionMismatch, NotANumber, IsAFile)
"""What a quick way ends in where the general one knows more."""
NOT_WATCHED: Final = b""
"""Stands among the watched keys for those of a WATCH that failed. No key has this name."""


class Listed(NamedTuple):
    """`KEYS` or its like behind MULTI. It is answered just before the transaction."""

    answer: Callable[[], Awaitable[Reply]]


Queued: TypeAlias = Call | Listed | Callable[[], Reply]


class Answer:
    """A place among the answers, and its bytes once they are there. Protocol 0: nobody wants it."""

    __slots__ = ("began", "data", "protocol")

    def __init__(self, protocol: int, began: float) -> None:
        self.protocol, self.began = protocol, began
        self.data: bytes | None = None


class Connection(asyncio.Protocol):
    """
    Attributes:
        name: What the client calls itself.
        library: What it says of its library.
        db: The database that it has selected.
        unanswered: For so many commands it wants no answer.
        made: When it connected.
        user: Whom it acts as; None: it has yet to be let in.
        is_certified: False: it lacks the certificate that is asked for, so it needs a login.
    """

    def __init__(self, gateway: "Gateway") -> None:
        self.gateway = gateway
        self.id = 0
        self.user: Account | None = None
        self.is_certified = False
        self.address = b""
        self.name = b""
        self.library: dict[bytes, bytes] = {}
        self.db = 0
        self.protocol = 2
        self.unanswered = 0
        self.made = self._heard = gateway.timer()
        self._last = "NULL"
        self._subscriber = Subscriber(self._push, self._end_with)
        self._transport: asyncio.Transport | None = None
        self._parser = Parser()
        self._waiting: deque[list[bytes]] = deque()
        self._ahead = bytearray()  # what has come behind these, and is not parsed
        self._held = 0  # bytes of that, and those that came since nothing waited
        self._deadline: asyncio.TimerHandle | None = None  # see `STUCK_SECONDS`
        self._answers: deque[Answer] = deque()
        self._window = 16 * UNDER_WAY_MIN  # how many of them there may be
        self._busy: dict[bytes, int] = {}  # keys: how many reads are under way; -1: a write
        self._work: asyncio.Task[None] | None = None
        self._is_full = False  # the client does not read
        self._drained = asyncio.Event()  # is set when that ends
        self._is_ending = False  # nothing more is taken
        self._has_left = False  # nothing more will come
        self._is_lost = False  # and no answer can be sent
        self._is_cut = False  # the gateway has ended it
        self._is_blocked = False  # its work is to wait for a key
        self._flushes = False
        self._queued: list[Queued] | None = None  # after MULTI
        self._queued_bytes = 0
        self._is_spoiled = False
        self._db_before = 0  # MULTI
        self._watched: dict[bytes, int] = {}
        self._trouble = Refused("ERR Protocol error")  # what ends it, where nothing more is read

    # What the transport calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's are no subclass
        peer = transport.get_extra_info("peername")
        self.address = f"{peer[0]}:{peer[1]}".encode() if isinstance(peer, tuple) else b"unix"
        self.is_certified = has_certificate(transport)
        self.id = self.gateway.connected(self)
        self.act_as(self._anybody)
        if not self.id:
            self._end_with(Refused("ERR max number of clients reached"))

    def connection_lost(self, error: Exception | None) -> None:
        """What has come is carried out, as in `eof_received`. Until then it counts as connected,
        so that it ends with its user, or with the gateway."""
        self._is_lost = self._has_left = True
        self._clear_deadline()
        if self._is_cut or self._is_blocked:
            self._forget()
            return
        self._deadline = asyncio.get_running_loop().call_later(STUCK_SECONDS, self._give_up)
        self.resume_writing()

    def _give_up(self) -> None:
        log.warning("commands of %s are dropped: it has long gone", self.address.decode())
        self._forget()

    def _forget(self) -> None:
        self.close_when_answered()
        self._clear_deadline()
        self._hold(-self._held)
        self._end_multi()
        if self._work is not None:
            self._work.cancel()
        self._subscriber.leave()
        if self.user is not None:  # it stays known: commands under way go on in its name
            self.user.connections.pop(self, None)
            self.user.was_used |= self.was_served
        self.gateway.disconnected(self)

    def eof_received(self) -> bool:
        """What has come is carried out, also if nobody stays for the answers. But who has left
        does not wait for a key: it would take what nobody gets."""
        assert self._transport is not None, "it was connected"
        if self._is_blocked or self._transport.get_extra_info("ssl_object") is not None:
            return False
        self._has_left = True
        self._go_on()
        return True

    def pause_writing(self) -> None:
        self._is_full = True
        self._drained.clear()
        self._pace()

    def resume_writing(self) -> None:
        self._is_full = False
        self._drained.set()
        self._go_on()

    def data_received(self, data: bytes) -> None:
        if self._is_ending:
            return
        self._heard = self.gateway.timer()
        self._hold(len(data))
        if self._has_enough:
            self._ahead += data
        else:
            self._take(data)
        self._go_on()

    def _take(self, data: bytes) -> None:
        """Add the requests that are whole with this to those that wait."""
        requests: list[list[bytes]] = []
        try:
            if self.gateway.is_overfull:
                raise Malformed("the gateway holds too many requests")
            if self._parser.stalled and self.is_strange and not data:
                raise Malformed(self._parser.stalled)
            self._parser.is_strange = self.is_strange
            self._parser.feed(data, requests)
        except Malformed as error:
            self._waiting.extend(requests)
            self._waiting.append([])  # the end
            self._trouble = Refused(f"ERR Protocol error: {error}")
        else:
            self._waiting.extend(requests)

    def _take_ahead(self) -> None:
        """Go on with what was read ahead. No request waits."""
        self._hold(self._parser.held_bytes + len(self._ahead) - self._held)
        data = bytes(self._ahead[:PARSED_BYTES_MAX])
        del self._ahead[:PARSED_BYTES_MAX]
        self._take(data)

    @property
    def _has_enough(self) -> bool:
        """Whether what comes now is not parsed yet."""
        return bool(
            self._ahead
            or len(self._waiting) > WAITING_MAX
            or (self._waiting and self._held > WAITING_BYTES_MAX)
            or self._parser.stalled
        )

    @property
    def _may_read_ahead(self) -> bool:
        has_room = self._held < AHEAD_BYTES_MAX and self.gateway.held_bytes < ALL_AHEAD_BYTES_MAX
        return has_room and self.user is not None

    def _pace(self) -> None:
        """Read on, or not."""
        transport = self._transport
        if transport is None or self._has_left or transport.is_closing():
            return
        is_stuck = self._is_full or self._is_blocked
        if not self._has_enough:
            if is_stuck or not self._waiting:
                transport.resume_reading()
        elif is_stuck and self._may_read_ahead:
            transport.resume_reading()
        else:
            transport.pause_reading()
            if is_stuck:
                self._deadline = self._deadline or asyncio.get_running_loop().call_later(
                    STUCK_SECONDS, self._end_if_stuck, transport.get_write_buffer_size()
                )
                return
        self._clear_deadline()

    def _end_if_stuck(self, unsent: int) -> None:
        """No answer was added to so many bytes. If none has left each side waits for the other."""
        assert self._transport is not None, "it was connected"
        self._deadline = None
        if self._may_read_ahead or self._transport.get_write_buffer_size() != unsent:
            self._pace()
            return
        log.warning(
            "%s is closed: it has sent %d bytes of requests ahead, and takes no answer",
            self.address.decode(),
            self._held,
        )
        self.end()

    def _clear_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    def _hold(self, count: int) -> None:
        self._held += count
        self.gateway.held_bytes += count

    # Who it is

    @property
    def account(self) -> "Account":
        """All that commands work with: the clerk of its user, and what is kept for that one."""
        assert self.user is not None, "strangers are refused first"
        return self.user

    @property
    def _anybody(self) -> "Account | None":
        return self.gateway.accounts.anybody if self.is_certified else None

    @property
    def is_strange(self) -> bool:
        """Whether it has to say who it is before anything else."""
        if self.user is not None or self._anybody is not None:
            return False
        return not self.is_certified or self.gateway.accounts.trouble is None

    @property
    def was_served(self) -> bool:
        """Whether it has asked for more than to be let in."""
        return self._last not in ("NULL", "auth", "hello")

    def act_as(self, user: "Account | None") -> None:
        """Nothing must be under way."""
        if self.user is not None:
            self.user.connections.pop(self, None)
        self.user = user
        if user is not None:
            user.connections[self] = None

    async def log_in(self, name: bytes | None, secret: bytes) -> None:
        """Act as this user from now on. Raises Refused or ShardKVError, and nothing changes."""
        if self.is_subscribed:  # it would go on hearing as the former user
            raise Refused("ERR a connection that has subscribed cannot log in")
        host = self.address.rpartition(b":")[0].decode()
        named = None if name is None else name[:NAME_BYTES_MAX].decode("utf-8", "replace")
        accounts = self.gateway.accounts
        try:
            user = await accounts.login(named, secret.decode("utf-8", "replace"), host)
        except Overloaded:
            raise
        except Unavailable as error:
            raise loading(error) from None
        if user is None and not self.is_certified:
            raise WrongLogin
        self.act_as(user or self._anybody)

    def check_admitted(self, name: str) -> None:
        """Raises Refused where a connection that is no user's may not send this command."""
        self.act_as(self.user or self._anybody)
        if self.user is not None or name in FOR_STRANGERS or name not in SERVED:
            return
        trouble = self.gateway.accounts.trouble
        if trouble is None or not self.is_certified:
            raise Refused(NO_AUTH)
        if name not in WHILE_LOADING:
            raise loading(trouble)

    def send_away(self) -> None:
        """End it once what is under way has been answered."""
        self.close_when_answered()
        self._flush()

    # What commands do to it

    @property
    def is_subscribed(self) -> bool:
        return bool(self._subscriber.topics)

    def reset(self) -> None:
        """As it was when it began."""
        self._subscriber.leave()
        self.db, self.protocol, self.name, self.unanswered = 0, 2, b"", 0
        self._end_multi()
        self.act_as(self._anybody)

    def close_when_answered(self) -> None:
        self._is_ending = True
        self._waiting.clear()
        self._ahead.clear()

    def kill(self, killer: "Connection") -> None:
        """End it for another one, or for itself: then after the answer."""
        if killer is self:
            self.close_when_answered()
        else:
            self.end()

    def end(self) -> None:
        """At once, as the gateway ends. What waits is not carried out."""
        self._is_cut = True
        if self._is_lost:
            self._forget()
        elif self._transport is not None:
            self._transport.abort()

    def described(self) -> bytes:
        """As `CLIENT LIST` shows it."""
        now = self.gateway.timer()
        flags = b"b" * self._is_blocked + b"P" * self.is_subscribed
        flags += b"x" * (self._queued is not None)
        facts = {
            b"id": b"%d" % self.id,
            b"addr": self.address,
            b"name": self.name,
            b"age": b"%d" % (now - self.made),
            b"idle": b"%d" % (now - self._heard),
            b"flags": flags or b"N",
            b"db": b"%d" % self.db,
            b"sub": b"%d" % len(self._subscriber.topics),
            b"multi": b"%d" % (-1 if self._queued is None else len(self._queued)),
            b"cmd": self._last.encode(),
            b"user": user_name(self),
            b"resp": b"%d" % self.protocol,
            **self.library,
        }
        return b" ".join([key + b"=" + value for key, value in facts.items()])

    # Requests, in their order

    def _go_on(self) -> None:
        """Begin what can begin."""
        waiting, has_parsed = self._waiting, False
        while self._work is None and not self._is_full:
            if not waiting:
                if self._is_ending or not (self._parser.stalled or self._ahead):
                    break
                if self._parser.stalled:
                    self._take(b"")  # by now it is known who has sent it
                elif has_parsed:  # others have their turn first
                    asyncio.get_running_loop().call_soon(self._go_on)
                    break
                else:
                    self._take_ahead()
                    has_parsed = True
                continue
            if len(self._answers) >= self._window:
                self._flush()
                if self._is_full or len(self._answers) >= self._window:
                    break
            words = waiting[0]
            if not words:
                waiting.clear()
                self._end_with(self._trouble)
                break
            if not self._begin(words):
                break
            if waiting and waiting[0] is words:
                waiting.popleft()
        if not waiting and self._held:  # but for a request that has come in part
            self._hold(self._parser.held_bytes + len(self._ahead) - self._held)
        if self._has_left and not (waiting or self._has_enough):
            self._is_ending = True
        self._flush()
        self._pace()
        if self._is_lost and self._is_ending and self._work is None:
            self._forget()

    def _begin(self, words: list[bytes]) -> bool:
        """Begin to answer a request; False: something before it has to end first."""
        name = PLAIN.get((words[0], len(words)))
        is_begun = name is not None and self._begin_plain(name, words)
        if name is None or not is_begun:
            name = words[0].decode("utf-8", "replace").lower()
            is_begun = self._begin_named(name, words)
        if is_begun and name in SERVED:
            self._last = name
            self.gateway.commands[name] += 1
        return is_begun

    def _begin_plain(self, command: str, words: list[bytes]) -> bool:
        """Most requests are a plain GET or SET with nothing in its way. False: this one is not."""
        user = self.user
        if user is None or self._queued is not None or self._subscriber.topics:
            return False
        value = words[2] if command == "set" else None
        try:
            name = name_of(words[1], self.db)
            if name in self._busy or user.runner.is_busy(name):
                return False
            begun = fast_path.begin_plain(user.kv, name, value, user.runner.remembered)
        except (Refused, ShardKVError):  # nothing was sent; the usual way says why
            return False
        if begun is None:
            return False
        self._busy[name] = 1 if value is None else -1
        call = Call(command, words[1:], self.db)
        done = partial(self._quickly_done, self._place(), call, name, begun.answer)
        begun.future.add_done_callback(done)
        return True

    def _begin_named(self, name: str, words: list[bytes]) -> bool:
        try:
            if self.user is None:
                self.check_admitted(name)
            if self._subscriber.topics and self.protocol == 2:
                check_subscribed(name)
            if self._queued is not None and name not in ("exec", "discard", "reset", "quit"):
                self._make_room(words)
            if name in COMMANDS:
                return self._begin_command(name, words)
            if name in TRANSACTIONS:
                check_arity(name, TRANSACTIONS[name], len(words))
                return self._begin_transaction(name, words[1:])
            if name in ABOUT:
                return self._begin_about(name, words)
            if name in LOGINS:
                return self._begin_login(name, words)
            if name in SUBSCRIPTIONS:
                return self._begin_subscription(name, words)
            if name in WHOLE:
                return self._begin_whole(name, words)
            if name in FROM_BROWSERS:
                self.close_when_answered()
                return True
            raise _unknown(words)
        except Refused as refused:
            self._is_spoiled = self._is_spoiled or name not in ("multi", "watch")
            self._say(refused)
        except ShardKVError as error:
            self._say(refusal(error))
        return True

    def _begin_whole(self, name: str, words: Sequence[bytes]) -> bool:
        act, arity = WHOLE[name]
        check_arity(name, arity, len(words))
        work = partial(act, self.account.listing, self.db, words[1:])
        if self._queued is None:
            check_rights(name, self.db, self.account.who)
            return self._begin_work(lambda: _alone(work()), 1)
        if name in ("flushall", "flushdb"):
            raise Refused(f"ERR {name.upper()} is not served after MULTI")
        self._queued.append(Listed(work))
        self._say(QUEUED)
        return True

    def _begin_login(self, name: str, words: Sequence[bytes]) -> bool:
        """What is behind it waits, and what is before it ends first: each has its own user."""
        act, arity = LOGINS[name]
        check_arity(name, arity, len(words))
        if self._queued is not None:
            raise Refused(f"ERR {name.upper()} is not served after MULTI")

        async def work() -> Sequence[Reply]:
            reply = await act(self, words[1:])
            self._answers[-1].protocol = self._answers[-1].protocol and self.protocol
            return [reply]

        return self._begin_work(work, 1)

    def _begin_subscription(self, name: str, words: Sequence[bytes]) -> bool:
        check_arity(name, SUBSCRIPTIONS[name], len(words))
        if self._queued is not None:
            raise Refused(f"ERR {name.upper()} is not served after MULTI")
        work = partial(self._subscriber.answer, self.account.channels, name, words[1:])
        return self._begin_work(lambda: _alone(work()), 1)

    def _begin_about(self, name: str, words: Sequence[bytes]) -> bool:
        act, arity = ABOUT[name]
        check_arity(name, arity, len(words))
        if name in ("reset", "quit"):
            self._flush()
            if self._answers:
                return False
        counts = name == "info" and b"keyspace" in map(bytes.lower, words)
        if counts and self._queued is None and self.user is not None:
            return self._begin_work(lambda: self._with_keyspace(act(self, words[1:])), 1)
        if self._queued is None or name in ("reset", "quit"):
            self._say(act(self, words[1:]))
        elif name == "select":  # for those that are queued behind it
            done = act(self, words[1:])
            self._queued.append(lambda: done)
            self._say(QUEUED)
        else:
            self._queued.append(lambda: act(self, words[1:]))
            self._say(QUEUED)
        return True

    async def _with_keyspace(self, info: bytes) -> Sequence[Reply]:
        """Its last section lists all keys, so it is filled only for who names it. Many clients
        send a plain INFO when they connect."""
        with suppress(NotAllowed):  # it tells of no keys that this user may not see
            info += await self.account.listing.keyspace()
        return [info]

    def _begin_command(self, name: str, words: Sequence[bytes]) -> bool:
        check_arity(name, COMMANDS[name].arity, len(words))
        call = Call(name, words[1:], self.db)
        if self._queued is not None:
            self._queued.append(call)
            self._say(QUEUED)
            return True
        if name in KINDS and may_wait(name, call.args):
            return self._begin_waiting(call)
        names = [name_of(key, self.db) for key in call.named()]
        if len(names) == 1 and not (name in LONG and (self._busy or len(self._waiting) > 1)):
            busy, reads = self._busy.get(names[0], 0), call.command.flags == "readonly"
            if busy and not (reads and busy > 0):
                return False
            if begun := self._begin_quickly(call, names[0]):
                self._busy[names[0]] = busy + 1 if reads else -1
                answer = self._place()
                begun.future.add_done_callback(
                    partial(self._quickly_done, answer, call, names[0], begun.answer)
                )
                return True
        return self._begin_general(call)

    def _begin_waiting(self, call: Call) -> bool:
        if self._has_left:
            self.close_when_answered()
            return True
        waiters = self.account.waiters
        self._is_blocked = self._begin_work(lambda: _alone(waiters.answer(self.id, call)), 1)
        if self._is_blocked:
            self._answers[-1].began = 0.0
        return self._is_blocked

    def _begin_quickly(self, call: Call, name: bytes) -> fast_path.Begun | None:
        account = self.account
        runner = account.runner
        if runner.is_busy(name):  # the next round costs it nothing
            return None
        return fast_path.begin(account.kv, call, self.gateway.clock, runner.remembered)

    def _quickly_done(
        self,
        answer: Answer,
        call: Call,
        name: bytes,
        made: Callable[[Any], Reply],
        future: "asyncio.Future[Any]",
    ) -> None:
        try:
            reply = made(future.result())
        except GENERAL:
            task = asyncio.ensure_future(self._once_more(answer, call, name))
            self.gateway.tasks.add(task)
            task.add_done_callback(self.gateway.tasks.discard)
            return
        except Exception as error:
            reply = told(error)
        self._free(name)
        self._fill(answer, reply)
        if not self._flushes:  # once for all that came in one frame
            self._flushes = True
            asyncio.get_running_loop().call_soon(self._go_on)

    async def _once_more(self, answer: Answer, call: Call, name: bytes) -> None:
        """By the general way, where the quick one did not know the answer."""
        (reply,) = await self._answered([call])
        self._free(name)
        self._fill(answer, reply)
        self._go_on()

    def _free(self, name: bytes) -> None:
        busy = self._busy.pop(name)
        if busy > 1:
            self._busy[name] = busy - 1

    # What has no quick way

    def _begin_general(self, call: Call) -> bool:
        """Carry out this command, and those that follow, when all before have ended."""
        if self._busy:
            return False
        calls = [call]
        size = sum(map(len, call.args))
        self._waiting.popleft()
        while self._waiting and len(calls) < TOGETHER_MAX:
            words = self._waiting[0]
            name = words[0].decode("utf-8", "replace").lower() if words else ""
            size += sum(map(len, words))
            if name not in COMMANDS or size > TOGETHER_BYTES_MAX or may_wait(name, words):
                break
            try:
                check_arity(name, COMMANDS[name].arity, len(words))
            except Refused:
                break
            self._waiting.popleft()
            self.gateway.commands[name] += 1
            calls.append(Call(name, words[1:], self.db))
        answers = [self._place() for _ in calls]
        self._work = asyncio.ensure_future(self._carry_out_together(calls, answers))
        return True

    async def _carry_out_together(self, calls: Sequence[Call], answers: Sequence[Answer]) -> None:
        """Commands that came at once go together. If that cannot be each goes by itself, once there
        is room for its answer."""
        if not await self._filled(partial(self._answered, calls), answers):
            for call, answer in zip(calls, answers, strict=True):
                self._go_on()
                if self._is_full:
                    await self._drained.wait()
                await self._filled(partial(self._answered, [call]), [answer])
        self._work = None
        self._go_on()

    def _begin_work(
        self, work: Callable[[], Coroutine[Any, Any, Sequence[Reply]]], count: int
    ) -> bool:
        if self._busy:
            return False
        answers = [self._place() for _ in range(count)]
        self._work = asyncio.ensure_future(self._carry_out(work, answers))
        return True

    async def _carry_out(
        self, work: Callable[[], Awaitable[Sequence[Reply]]], answers: Sequence[Answer]
    ) -> None:
        await self._filled(work, answers)
        self._work, self._is_blocked = None, False
        self._go_on()

    async def _filled(
        self, work: Callable[[], Awaitable[Sequence[Reply]]], answers: Sequence[Answer]
    ) -> bool:
        """Put what the work says into these places. False: it said nothing."""
        try:
            replies = await work()
        except Exception as error:
            replies = [told(error)] * len(answers)
        if not replies:
            return False
        for answer, reply in zip(answers, replies, strict=True):
            self._fill(answer, reply)
        return True

    async def _answered(self, calls: Sequence[Call]) -> Sequence[Reply]:
        """As one transaction. No answers: they are several, and cannot go together."""
        first = calls[0]
        deletes = len(calls) == 1 and first.name in ("del", "unlink") and len(first.args) > 1
        try:
            if deletes and len(first.args) > TRANSACTION_OPERATIONS_MAX:
                return [await self._deleted(first, TRANSACTION_OPERATIONS_MAX)]
            replies = await self.account.runner.run(calls)
        except (Refused, InvalidArgument, NotAllowed) as error:  # nothing was done
            if len(calls) > 1:
                return []
            if deletes and not isinstance(error, NotAllowed):
                return [await self._deleted(first, (len(first.args) + 1) // 2)]
            return [told(error)]
        except ShardKVError as error:
            return [refusal(error)] * len(calls)
        assert replies is not None, "no key was watched"
        return replies

    async def _deleted(self, call: Call, step: int) -> Reply:
        """Delete more keys than one transaction can, so many at a time."""
        total = 0
        for at in range(0, len(call.args), step):
            (count,) = await self._answered([call._replace(args=call.args[at : at + step])])
            if isinstance(count, Refused):  # its first word might say that nothing was done
                return Refused(f"ERR {total} keys were deleted, then: {count}") if total else count
            total += count
        return total

    # Transactions

    def _make_room(self, words: Sequence[bytes]) -> None:
        """For one more command behind MULTI. Raises Refused."""
        assert self._queued is not None
        size, gateway = sum(map(len, words)) + 8 * len(words), self.gateway
        own = self._queued_bytes + size
        if own > QUEUED_BYTES_MAX or len(self._queued) >= QUEUED_MAX:
            raise Refused(
                f"ERR too much for one transaction: {QUEUED_MAX} commands and {QUEUED_BYTES_MAX} "
                "bytes at most"
            )
        if own > OWN_QUEUED_BYTES and gateway.queued_bytes + size > ALL_QUEUED_BYTES_MAX:
            raise Refused("TRYAGAIN the gateway holds too many long transactions")
        self._queued_bytes = own
        gateway.queued_bytes += size

    def _end_multi(self) -> None:
        """Forget what was queued and watched."""
        self.gateway.queued_bytes -= self._queued_bytes
        self._queued, self._queued_bytes, self._watched = None, 0, {}

    def _begin_transaction(self, name: str, args: Sequence[bytes]) -> bool:
        queued = self._queued
        if name == "multi":
            if queued is not None:
                raise Refused("ERR MULTI calls can not be nested")
            self._queued, self._is_spoiled, self._db_before = [], False, self.db
            self._say(OK)
        elif name == "watch":
            if queued is not None:
                raise Refused("ERR WATCH inside MULTI is not allowed")
            names = [name_of(key, self.db) for key in args]
            if len({*names, *self._watched}) > WATCHED_MAX:
                raise Refused(f"ERR too much for one transaction: {WATCHED_MAX} keys at most")
            return self._begin_work(lambda: self._watch(names), 1)
        elif name == "unwatch":
            if self._busy:
                return False
            if queued is None:
                self._watched = {}
                self._say(OK)
            else:
                queued.append(lambda: OK)
                self._say(QUEUED)
        elif queued is None:
            raise Refused(f"ERR {name.upper()} without MULTI")
        elif name == "discard":
            self._end_multi()
            self.db = self._db_before
            self._say(OK)
        else:
            if self._busy:
                return False
            watched = self._watched
            self._end_multi()
            if self._is_spoiled:
                self.db = self._db_before
                raise Refused("EXECABORT Transaction discarded because of previous errors.")
            return self._begin_work(lambda: self._execute(queued, watched), 1)
        return True

    async def _watch(self, names: Sequence[bytes]) -> Sequence[Reply]:
        new = [name for name in names if name not in self._watched]
        try:
            lives = await asyncio.gather(*[self.account.kv.life(name) for name in new])
        except ShardKVError:
            if self._waiting or self._ahead:  # it has gone on: in Redis no WATCH fails
                self._watched[NOT_WATCHED] = 0
            raise
        self._watched.update({name: life.version for name, life in zip(new, lives, strict=True)})
        return [OK]

    async def _execute(
        self, queued: Sequence[Queued], watched: dict[bytes, int]
    ) -> Sequence[Reply]:
        db, self.db = self.db, self._db_before  # a SELECT counts only if all the rest does
        if NOT_WATCHED in watched:
            return [NULL_ARRAY]
        listed = iter(await _listed([each for each in queued if isinstance(each, Listed)]))
        calls = [each for each in queued if isinstance(each, Call)]
        replies = await self.account.runner.run(calls, watched)
        if replies is None:
            return [NULL_ARRAY]
        self.db = db
        made, answers = iter(replies), []
        for each in queued:
            if isinstance(each, Call | Listed):
                answers.append(next(made if isinstance(each, Call) else listed))
            else:
                answers.append(_made(each))
        return [answers]

    # Answers

    def _place(self) -> Answer:
        answer = Answer(self.protocol, self.gateway.timer())
        if self.unanswered:
            self.unanswered -= 1
            answer.protocol = 0
        self._answers.append(answer)
        return answer

    def _say(self, reply: Reply) -> None:
        self._fill(self._place(), reply)

    def _fill(self, answer: Answer, reply: Reply) -> None:
        if not answer.protocol or self._is_lost:
            answer.data = b""
            return
        try:
            answer.data = data = encode(reply, answer.protocol)
        except Refused as too_long:
            answer.data = data = encode(too_long)
        if data[0] == 45:  # -
            self.gateway.count_error(data)

    def _push(self, message: Reply) -> None:
        """Send what was not asked for. Every answer that was made before it has left already."""
        transport = self._transport
        if transport is not None and not transport.is_closing():
            transport.write(encode(message, self.protocol))
            if transport.get_write_buffer_size() > UNSENT_BYTES_MAX:
                transport.abort()

    def _end_with(self, reply: Reply) -> None:
        self._say(reply)
        self.close_when_answered()
        self._flush()

    def _flush(self) -> None:
        """Send the answers that are there, up to the first that is missing."""
        self._flushes = False
        ready: list[bytes] = []
        answers = self._answers
        now, observe = self.gateway.timer(), self.gateway.latency.observe
        while answers and (data := answers[0].data) is not None:
            ready.append(data)
            if began := answers.popleft().began:  # to wait for a key is not to be slow
                observe(now - began)
        transport = self._transport
        if transport is None or self._is_lost or transport.is_closing():
            return
        if ready:
            self._clear_deadline()
            data = b"".join(ready)
            room = WAITING_BYTES_MAX * len(ready) // max(len(data), 1)
            self._window = max(min(room, 2 * self._window, UNDER_WAY_MAX), UNDER_WAY_MIN)
            transport.write(data)
        if self._is_ending and not answers:
            transport.close()


def told(error: Exception) -> Refused:
    """The answer that stands for an error."""
    if isinstance(error, Refused):
        return error
    if isinstance(error, ShardKVError):
        return refusal(error)
    log.error("a command failed", exc_info=error)
    return Refused("ERR internal error")


async def _alone(work: Awaitable[Reply]) -> Sequence[Reply]:
    return [await work]


async def _listed(questions: Sequence[Listed]) -> list[Reply]:
    """Raises Refused where the answers are too long."""
    answers: list[Reply] = []
    size = 0
    for each in questions:
        try:
            answer = await each.answer()
            size += len(encode(answer))
        except Refused as refused:
            answer = refused
        answers.append(answer)
        if size > REPLY_BYTES_MAX:
            raise Refused("ERR too much for one transaction: its answers are too long")
    return answers


def _made(act: Callable[[], Reply]) -> Reply:
    try:
        return act()
    except Refused as refused:
        return refused


def _unknown(words: Sequence[bytes]) -> Refused:
    shown = [word[:128].decode("utf-8", "replace") for word in words[:20]]
    following = "".join([f"'{word}' " for word in shown[1:]])
    return Refused(f"ERR unknown command '{shown[0]}', with args beginning with: {following}")
