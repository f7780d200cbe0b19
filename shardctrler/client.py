"""The controller's client: it finds the leader among the endpoints, and asks until it is answered.

A change is carried out at most once, however often it is sent. For that the client opens a session,
makes one change at a time, and gives each a number in the session, which stays the same through all
repetitions. If the client gives a change up, a request that is still on its way may yet carry it
out, but only until the next change is applied: from then on the controller refuses its number.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Final

from labrpc.address_book import book_of
from labrpc.errors import Refused, Unknown, Unreachable
from labrpc.transport import Address, Transport
from raft.types import GroupId, GroupUuid, NodeId
from shardctrler.addresses import record_addresses
from shardctrler.codec import BadConfig, decode_access, decode_view
from shardctrler.commands import (
    NO_UUID,
    Adopt,
    Answer,
    Change,
    CloseSession,
    Code,
    ForgetNode,
    Join,
    JoiningGroup,
    Leave,
    Move,
    OpenSession,
    RegisterNode,
    Request,
    SetAccess,
    UpdateMembers,
    decode_answer,
    encode_command,
)
from shardctrler.errors import (
    ChangeRefused,
    ConfigChanged,
    NoSuchConfig,
    NotAllowed,
    OutcomeUnknown,
    Rejected,
    SessionRefused,
    ShardCtrlerError,
    Unavailable,
    error_of,
)
from shardctrler.growth import set_auto_grow_command
from shardctrler.node_states import NodeState, set_states_command
from shardctrler.protocol import (
    ACCESS,
    CHANGE,
    NEWEST,
    QUERY,
    WATCH,
    WATCH_CHANGES,
    Query,
    Reply,
    Status,
    Watch,
    decode_reply,
    encode_known,
    encode_query,
    encode_watch,
)
from shardctrler.rejections import Rejections
from shardctrler.replication_factor import (
    ReplicationFactors,
    replication_factors_in,
    set_replication_factors_command,
)
from shardctrler.types import (
    NO_ACCESS,
    Access,
    ConfigNumber,
    Directory,
    GroupMember,
    NodeAddresses,
    ShardConfig,
    ShardId,
    View,
)

log = logging.getLogger(__name__)

TIMEOUT_SECONDS: Final = 10.0
"""How long a request may take in all if its caller does not say."""
ATTEMPT_SECONDS: Final = 1.0
"""How long to wait for one replica before another is asked."""
WATCH_SECONDS: Final = 10.0
CLOSE_SECONDS: Final = 1.0
PAUSE_SECONDS_MIN: Final = 0.02
PAUSE_SECONDS_MAX: Final = 1.0


class ControllerClient:
    """A client of the controller. `close` it, so that its session need not expire.

    Every method raises `Unavailable` if nobody could answer in time. Changes may also raise
    `OutcomeUnknown`, `SessionRefused` and `ChangeRefused`; the last is `ConfigChanged` if `expect`
    was given and is no longer the newest configuration.

    The controller's replicas may move to other nodes. So the client also asks all nodes that are
    registered in the newest view: each has a replica, or knows where one may be.

    Args:
        endpoints: Where replicas of the controller, or nodes, answer clients; at least one.
        rng: Decides which endpoint to ask first, and how long to pause.
    """

    def __init__(
        self,
        transport: Transport,
        endpoints: Sequence[Address],
        rng: Random,
        *,
        timeout_seconds: float = TIMEOUT_SECONDS,
    ) -> None:
        if not endpoints:
            raise ValueError("at least one controller endpoint is required")
        self._transport = transport
        self._book = book_of(transport)
        self.turned_away = ""
        """What a node said last that had no room for this client; "" after a later reply."""
        self._rejections = Rejections()
        self._seeds = tuple(endpoints)
        self._endpoints = list(endpoints)
        self._rng = rng
        self._timeout_seconds = timeout_seconds
        self._loop = asyncio.get_running_loop()
        self._next = rng.randrange(len(self._endpoints))
        self._leader: Address | None = None  # see `leader`
        self._watched: tuple[bytes, View] | None = None  # the last answer to a watch
        self._session = 0  # 0: none is open
        self._seq = 0
        self._one_change_at_a_time = asyncio.Lock()

    @property
    def leader(self) -> Address | None:
        """Who probably leads: the replica that answered last, or was named by another one.

        None if nobody is known to lead.
        """
        return self._leader

    @property
    def endpoints(self) -> tuple[Address, ...]:
        """Whom this client may ask: those it was given, and every node it has learnt of."""
        return tuple(self._endpoints)

    async def close(self) -> None:
        """Close the session, unless that takes too long: then it expires by itself."""
        session, self._session = self._session, 0
        if not session:
            return
        try:
            await self._ask(
                CHANGE, encode_command(CloseSession(session)), self._deadline(CLOSE_SECONDS)
            )
        except ShardCtrlerError as error:
            log.debug("could not close session %d, leaving it to expire: %s", session, error)

    # Reading

    async def newest(self, *, timeout: float | None = None) -> View:
        """The newest configuration, and where groups and nodes are now; linearizable."""
        return await self._view(NEWEST, timeout)

    async def query(
        self, number: int | None = None, *, timeout: float | None = None
    ) -> ShardConfig:
        """A configuration by its number; linearizable.

        It is the newest one for None, for a negative number, and for one beyond the newest.
        """
        asked = NEWEST if number is None or number < 0 else number
        return (await self._view(asked, timeout)).config

    async def config(self, number: ConfigNumber, *, timeout: float | None = None) -> ShardConfig:
        """Exactly this configuration of the history.

        Raises:
            NoSuchConfig: the newest one has a lower number.
        """
        config = (await self._view(number, timeout)).config
        if config.number != number:
            raise NoSuchConfig(number, config.number)
        return config

    async def watch(self, seen: View, *, seconds: float = WATCH_SECONDS) -> View:
        """Wait for a view that is newer than `seen`; after `seconds` return the present one.

        This is not linearizable: a change made a moment ago may come only with the next watch.
        """
        watch = Watch(seen.config.number, seen.directory.version, int(seconds * 1000))
        deadline = self._deadline(seconds + self._timeout_seconds)
        attempt = seconds + ATTEMPT_SECONDS
        payload = await self._ask(WATCH_CHANGES, encode_watch(watch), deadline, attempt)
        if not payload:
            return seen
        if self._watched is not None and payload == self._watched[0]:
            return self._watched[1]  # an older server says the same each time
        view = self._learnt(_decoded_view(payload))
        self._watched = (payload, view)
        return view

    async def access(self, known: Access = NO_ACCESS, *, timeout: float | None = None) -> Access:
        """The table of users; linearizable.

        Args:
            known: The one that the caller has, so that it need not be sent again.
        """
        payload = await self._ask(ACCESS, encode_known(known.version), self._deadline(timeout))
        if not payload:
            return known
        try:
            return decode_access(payload)
        except BadConfig as error:
            raise Unavailable(f"cannot decode the controller's response: {error}") from error

    # Changing

    async def set_access(
        self, table: bytes, *, expected: int, timeout: float | None = None
    ) -> Access:
        """Replace the table of users, if the present one has the version `expected`.

        Raises:
            AccessChanged: it has another one.
        """
        version = await self.change(SetAccess(expected, table), timeout=timeout)
        return Access(version, table)

    async def join(
        self,
        groups: Sequence[JoiningGroup],
        *,
        expect: ConfigNumber | None = None,
        timeout: float | None = None,
    ) -> ConfigNumber:
        """Let groups take part. Each of them must have said itself that it has the uuid given here.

        Returns:
            The number of the configuration that this made.
        """
        return await self.change(Join(tuple(groups)), expect=expect, timeout=timeout)

    async def leave(
        self,
        gids: Sequence[GroupId],
        *,
        expect: ConfigNumber | None = None,
        timeout: float | None = None,
    ) -> ConfigNumber:
        """Let groups take part no more.

        A group that is down can leave, too. Its shards get to their new owners once it is back.
        """
        return await self.change(Leave(tuple(gids)), expect=expect, timeout=timeout)

    async def move(
        self,
        shard: ShardId,
        gid: GroupId,
        *,
        expect: ConfigNumber | None = None,
        timeout: float | None = None,
    ) -> ConfigNumber:
        """Give one shard to one group; the next join or leave may undo it.

        If the group owns the shard already, that succeeds and makes no new configuration.
        """
        return await self.change(Move(shard, gid), expect=expect, timeout=timeout)

    async def update_members(
        self,
        gid: GroupId,
        version: int,
        members: Sequence[GroupMember],
        *,
        uuid: GroupUuid = NO_UUID,
        timeout: float | None = None,
    ) -> None:
        """Tell the controller who a group's members are now.

        Args:
            version: Grows with every change of the members.
            uuid: The uuid of the group that says so. The update is refused if the gid means another
                group by now.
        """
        await self.change(UpdateMembers(gid, version, tuple(members), uuid), timeout=timeout)

    async def register_node(
        self, node: NodeId, addresses: NodeAddresses, *, timeout: float | None = None
    ) -> None:
        """Tell the controller where a node listens now."""
        await self.change(RegisterNode(node, addresses), timeout=timeout)

    async def forget_node(self, node: NodeId, *, timeout: float | None = None) -> None:
        """Forget a permanently lost node and its placement state.

        The controller refuses while any known group has a member on the node. If the caller dies
        between the two changes, healing resets the state.
        """
        await self.change(ForgetNode(node), timeout=timeout)
        await self.set_node_states(lambda _: {node: NodeState.ACTIVE}, timeout=timeout)

    async def set_node_states(
        self,
        decide: Callable[[Directory], Mapping[str, NodeState]],
        *,
        migrated: bool = False,
        timeout: float | None = None,
    ) -> Directory:
        """Change the placement states of nodes, and return the directory after the change.

        Args:
            decide: Returns the states to record, given the current directory. It is called again
                after every attempt, until it asks for nothing new.
            migrated: Also record that the migration is complete; see `node_states.py`.
        """

        def differs(view: View) -> Adopt | None:
            return set_states_command(view, decide(view.directory), migrated=migrated)

        return (await self._remembered(differs, timeout)).directory

    async def set_replication_factor(
        self,
        decide: Callable[[ReplicationFactors], ReplicationFactors],
        *,
        timeout: float | None = None,
    ) -> ReplicationFactors:
        """Have the controller remember how many copies groups are to have; see
        `replication_factor.py`.

        Args:
            decide: Makes the new wishes of those that are there. It may be called more than once.
        """

        def differs(view: View) -> Adopt | None:
            before = replication_factors_in(view.directory)
            after = decide(before)
            return None if after == before else set_replication_factors_command(view, after)

        return replication_factors_in((await self._remembered(differs, timeout)).directory)

    async def let_grow(self, by_itself: bool, *, timeout: float | None = None) -> None:
        """Have the controller remember whether new nodes are given work by themselves; see
        `growth.py`."""
        await self._remembered(lambda view: set_auto_grow_command(view, by_itself), timeout)

    async def _remembered(
        self, differs: Callable[[View], Adopt | None], timeout: float | None
    ) -> View:
        """Look again until what is to be remembered is there: another change may come first."""
        deadline = self._deadline(timeout)
        while (left := deadline - self._loop.time()) > 0:
            view = await self.newest(timeout=left)
            if (change := differs(view)) is None:
                return view
            try:
                await self.change(change, timeout=deadline - self._loop.time())
            except ConfigChanged as changed:
                log.debug("retrying a metadata update: %s", changed)
        raise Unavailable(
            "timed out updating cluster metadata because of concurrent changes; retry later"
        )

    async def change(
        self,
        change: Change,
        *,
        expect: ConfigNumber | None = None,
        timeout: float | None = None,
    ) -> ConfigNumber:
        """Carry out a change exactly once; returns the newest configuration's number after it (of
        `SetAccess`, the version of the table)."""
        deadline = self._deadline(timeout)
        try:
            async with asyncio.timeout_at(deadline):
                await self._one_change_at_a_time.acquire()
        except TimeoutError:
            raise Unavailable("timed out waiting for this client's previous change") from None
        try:
            return await self._change_once(change, expect, deadline)
        finally:
            self._one_change_at_a_time.release()

    async def _change_once(
        self, change: Change, expect: ConfigNumber | None, deadline: float
    ) -> ConfigNumber:
        while True:
            if not self._session:
                self._session, self._seq = await self._open_session(deadline), 0
            self._seq += 1
            request = Request(self._session, self._seq, self._seq, change, expect)
            attempts = _Attempts()
            payload = await self._ask(CHANGE, encode_command(request), deadline, attempts=attempts)
            answer = _decoded_answer(payload)
            error = error_of(answer)
            if error is None:
                return ConfigNumber(answer.facts[0])
            if not isinstance(error, SessionRefused):
                raise error
            self._session = 0
            if attempts.may_be_done:
                raise OutcomeUnknown(
                    f"an earlier attempt got no response, and the retry failed: {error}"
                ) from error
            if answer.code is not Code.SESSION_EXPIRED:
                raise error

    async def _open_session(self, deadline: float) -> int:
        """Open a session; returns its number. If the answer is lost, the session expires unused."""
        try:
            payload = await self._ask(CHANGE, encode_command(OpenSession()), deadline)
            answer = _decoded_answer(payload)
        except OutcomeUnknown as unknown:  # there may be a session, but the change was not sent
            raise Unavailable(f"cannot open a controller session: {unknown}") from unknown
        error = error_of(answer)
        if error is not None:
            raise Unavailable(str(error)) from error
        return answer.facts[0]

    # Asking

    async def _view(self, number: int, timeout: float | None) -> View:
        payload = await self._ask(QUERY, encode_query(Query(number)), self._deadline(timeout))
        return self._learnt(_decoded_view(payload))

    def _learnt(self, view: View) -> View:
        """From here on, ask the nodes of this view, too, and expect them at their addresses."""
        if self._book is not None:
            record_addresses(self._book, view.directory)
        nodes = view.directory.nodes.values()
        known = [Address(node.client) for node in nodes if node.client]
        endpoints = list(dict.fromkeys((*self._seeds, *known)))
        if endpoints != self._endpoints:
            self._endpoints = endpoints
            self._next %= len(endpoints)
        return view

    async def _ask(
        self,
        method: str,
        body: bytes,
        deadline: float,
        attempt_seconds: float = ATTEMPT_SECONDS,
        attempts: "_Attempts | None" = None,
    ) -> bytes:
        """Ask one replica after the other, the presumed leader first, until one has the answer."""
        if attempts is None:
            attempts = _Attempts()
        while True:
            left = deadline - self._loop.time()
            if left <= 0:
                if attempts.may_be_done and method == CHANGE:
                    raise OutcomeUnknown(
                        f"timed out waiting for the controller; last attempt: {attempts.last}"
                    )
                raise Unavailable(f"no controller replica responded; last attempt: {attempts.last}")
            to = self._leader or self._endpoints[self._next]
            reply = await self._attempt(to, method, body, min(left, attempt_seconds), attempts)
            if reply is not None and reply.status is Status.OK:
                self._leader = to
                return reply.payload
            self._look_elsewhere(to, reply, attempts)
            reason = self._rejections.permanent(self._endpoints, self._loop.time())
            if reason and not (attempts.may_be_done and method == CHANGE):
                raise Rejected(reason)
            if attempts.fruitless >= len(self._endpoints):
                if attempts.denied and not attempts.may_be_done:
                    raise NotAllowed(attempts.denied)
                await asyncio.sleep(min(attempts.pause(self._rng), max(left, 0)))

    async def _attempt(
        self, to: Address, method: str, body: bytes, seconds: float, attempts: "_Attempts"
    ) -> Reply | None:
        """Ask one replica; None if no reply came that can be used."""
        reply: Reply | None = None
        try:
            reply = decode_reply(await self._transport.call(to, method, body, timeout=seconds))
        except Unreachable as unreachable:
            attempts.last = f"{to}: {unreachable}"
            self._rejections.silent(to, self._loop.time())
            return None
        except Unknown as unknown:
            attempts.may_be_done = True
            attempts.last = f"{to}: {unknown}"
            self._rejections.silent(to, self._loop.time())
            return None
        except Refused as refused:
            self._rejections.refused(to, refused, self._loop.time())
            older = method == WATCH_CHANGES and refused.code == "UNIMPLEMENTED"
            if method == ACCESS and refused.code == "UNIMPLEMENTED":
                return Reply(Status.OK)  # no table is made while a node of an older version is here
            if refused.code == "INVALID_ARGUMENT":
                if attempts.may_be_done and method == CHANGE:  # an earlier one may have known it
                    raise OutcomeUnknown(
                        f"an earlier attempt got no response, and the retry failed: {refused}"
                    ) from refused
                raise ChangeRefused(Code.BAD_COMMAND) from refused
            # An error inside the server may have come after the proposal.
            attempts.may_be_done |= refused.code == "INTERNAL"
            attempts.last = f"{to}: {refused}"
            if refused.code in ("PERMISSION_DENIED", "UNAUTHENTICATED"):
                attempts.denied = refused.message
            if refused.code == "RESOURCE_EXHAUSTED":
                self.turned_away = attempts.last
            if not older:
                return None
        except BadConfig as bad:
            attempts.may_be_done = True
            attempts.last = f"{to}: invalid reply: {bad}"
            return None
        if reply is None:  # the server is of a version that does not know the call for news
            return await self._attempt(to, WATCH, body, seconds, attempts)
        self._rejections.responded()
        self.turned_away = ""
        attempts.may_be_done |= reply.status is Status.UNKNOWN
        attempts.last = f"{to}: {reply.status.name}"
        return reply

    def _look_elsewhere(self, asked: Address, reply: Reply | None, attempts: "_Attempts") -> None:
        """Choose whom to ask next: the leader that a reply names, each once; else the next one."""
        attempts.fruitless += 1
        hint = Address("")
        if reply is not None and reply.status is Status.NOT_LEADER:
            hint = Address(reply.payload.decode(errors="replace"))
        if hint and hint != asked and hint not in attempts.hints:
            attempts.hints.append(hint)
            self._leader = hint
            return
        # If the replica that was named is of no use either, do not ask the one that named it again:
        # it may have stopped, and name the same leader for ever.
        misled = bool(attempts.hints)
        attempts.hints.clear()
        if misled or self._leader in (None, self._endpoints[self._next]):
            self._next = (self._next + 1) % len(self._endpoints)
        self._leader = None

    def _deadline(self, timeout: float | None) -> float:
        return self._loop.time() + (self._timeout_seconds if timeout is None else timeout)


class _Attempts:
    """What the attempts of one request have shown so far."""

    def __init__(self) -> None:
        self.may_be_done = False  # whether one was handed over and got no definite answer
        self.fruitless = 0  # how many brought no result
        self.hints: list[Address] = []  # leaders that replicas have named, one after the other
        self.last = "none"
        self.denied = ""  # why whoever asks has no right to it, if a replica said so

    def pause(self, rng: Random) -> float:
        """How long to wait before the next attempt: a random time below a bound that doubles.

        So clients that failed together do not come back together.
        """
        doublings = min(self.fruitless, 16)
        return rng.uniform(0, min(PAUSE_SECONDS_MAX, PAUSE_SECONDS_MIN * 2**doublings))


def _decoded_view(payload: bytes) -> View:
    try:
        return decode_view(payload)
    except BadConfig as error:
        raise Unavailable(f"cannot decode the controller's response: {error}") from error


def _decoded_answer(payload: bytes) -> Answer:
    try:
        return decode_answer(payload)
    except BadConfig as error:
        raise OutcomeUnknown(f"cannot decode the controller's response: {error}") from error
