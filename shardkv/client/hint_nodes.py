"""Node selection for a client's reads and writes with `consistency="one"` (hinted handoff).

The client stays with one node for as long as it responds, because only that node can return the
writes hinted on it. A node that has not responded recently is probed first. A write is therefore
rarely sent to an unresponsive node, which would leave its outcome unknown.

Invariant: a slow or unavailable node never makes a client miss, or fail to supersede, a write that
`OwnWrites` remembers. The key's group cannot help with that: it does not have a write that is still
hinted, and an ordinary write has no stamp, so it turns the hinted one into a sibling. Once a node
has reported that it accepts hints for a key, only another node's response changes that, and while
no node responds:

- a read returns the client's own write, and goes to the group only if there is none;
- a write waits for a node, and fails with `Unavailable` at its timeout.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import takewhile
from math import inf
from typing import Final

from labrpc.errors import Refused, RpcError, Unknown, Unreachable
from labrpc.transport import Address, Transport
from raft.host.background import cancel_and_wait, start_background_task
from shardkv.access.rules import from_rpc_refusal
from shardkv.client.own_writes import OwnWrite, OwnWrites
from shardkv.diagnosis.ask_nodes import answer_of
from shardkv.errors import InvalidArgument, OutcomeUnknown, Unavailable
from shardkv.protocol.admin import BadAdmin
from shardkv.protocol.commands import Base
from shardkv.protocol.hinted_handoff import (
    ABOUT,
    KEEP,
    KEEP_2,
    HintedOp,
    HintedReply,
    HintedStatus,
    HintQueueStatus,
    Question,
    decode_hinted_reply,
    encode_question,
)
from shardkv.protocol.kv import BadFrame

LOOK_SECONDS: Final = 0.5
"""Probe timeout for the current node, and for other nodes once any node has responded."""
FIND_SECONDS: Final = 3.0
"""Probe timeout during a search, which includes the time to connect."""
SURE_SECONDS: Final = 5.0
"""How long after its last response a node is assumed to be available."""
ANSWER_SECONDS: Final = 6.0
"""Request timeout. A node waits a few seconds for the key's group, and then for its disk."""
PAUSE_SECONDS: Final = 0.02
SEARCH_PAUSE_SECONDS: Final = 0.1
"""How long a write waits between searches that found no node."""
NO_HINT_NODE: Final = HintQueueStatus("")
"""The status used when no node accepts hinted writes, or none has responded yet."""
_NOT_TAKEN: Final = frozenset({"UNAVAILABLE", "RESOURCE_EXHAUSTED", "UNIMPLEMENTED"})
"""Status codes after which another node may accept the request."""


class HintNodes:
    """Sends `consistency="one"` requests to one node, and fails over to the next.

    Args:
        nodes: Returns the candidate nodes in order of preference.
    """

    def __init__(
        self, transport: Transport, nodes: Callable[[], Sequence[Address]], own: OwnWrites
    ) -> None:
        self.own = own
        self._transport, self._nodes = transport, nodes
        self._old_until = -inf  # Until this time, the current node is assumed to lack `KEEP_2`.
        self._loop = asyncio.get_running_loop()
        self._home: Address | None = None
        self._about = NO_HINT_NODE
        self._heard_at = -inf
        self._looking: asyncio.Task[None] | None = None
        self._denial: Refused | None = None  # An access denial during the latest search.
        self._is_closed = False

    @property
    def knows_prefixes(self) -> bool:
        """Whether the nodes have reported which keys accept hinted writes."""
        return bool(self._about.prefixes) or self._heard_at > -inf

    async def ask(
        self, act: HintedOp, key: bytes, value: bytes | None, seconds: float
    ) -> HintedReply | None:
        """Read or write a key through one node.

        Returns:
            The response, or None if the caller must use the key's group. That is the case if no
            node is known to accept hints for the key, or if no node responds to a read of a key
            that the client has not written.

        Raises:
            Unavailable: The write was neither applied nor stored as a hint.
            OutcomeUnknown: No response arrived, or the node does not know the outcome.
            InvalidArgument: The node rejected the request as invalid.
            NotAllowed: The user lacks permission.
        """
        until = self._loop.time() + seconds
        while not self._is_closed:
            if self._loop.time() > self._heard_at + SURE_SECONDS:
                await self._look((until - self._loop.time()) / 2)
            home, left = self._home, until - self._loop.time()
            if not self._about.covers(key):
                return None
            if home is None or left <= 0:
                if home is None and self._denial and (error := from_rpc_refusal(self._denial)):
                    raise error
                if act is HintedOp.GET:
                    return self.own.recall(key)
                await _pause_before_search(left)
                continue
            own = self.own.last(key) if act is HintedOp.GET else self.own.begin(key)
            if act is HintedOp.GET and own is not None and own.row is not None:
                left = min(left, seconds / 2)  # Another node may have a newer value than `recall`.
            try:
                reply = await self._ask(home, act, key, value, min(left, ANSWER_SECONDS), own)
            except Unreachable:
                await self._lose(home)
                continue
            except Unknown:
                await self._lose(home)
                if act is HintedOp.GET:
                    continue
                raise OutcomeUnknown(
                    f"{home} did not respond to the write: it may have been applied, or stored "
                    "there as a hinted write"
                ) from None
            except Refused as refusal:
                if refusal.code in _NOT_TAKEN:
                    await self._lose(home)
                    continue
                if refusal.code == "INTERNAL" and act is not HintedOp.GET:
                    raise OutcomeUnknown(f"{home} failed: {refusal.message}") from None
                raise from_rpc_refusal(refusal) or InvalidArgument(refusal.message) from None
            if self._home == home:  # A concurrent call may have given up on the node.
                self._heard_at = self._loop.time()
            if _checked(reply) is None:
                return None
            if act is HintedOp.GET:
                return self.own.read(key, own, reply)
            if (
                reply.end is not HintedStatus.SUPERSEDED
            ):  # If a concurrent call overtook the write, stamp it again.
                assert own is not None, "a write has a stamp"
                self.own.acknowledged(key, own.stamp, value, reply)
                return (
                    reply._replace(end=HintedStatus.KEPT)
                    if reply.end is HintedStatus.FORKED
                    else reply
                )
        return None  # The caller's request to the group reports that the client is closed.

    async def _ask(
        self,
        to: Address,
        act: HintedOp,
        key: bytes,
        value: bytes | None,
        seconds: float,
        own: OwnWrite | None,
    ) -> HintedReply:
        own = own or OwnWrite()
        stamp = own.row_stamp if act is HintedOp.GET else own.stamp
        question = Question(act, key, value, max(1, int(seconds * 1000)), own.base, stamp)
        if self._loop.time() > self._old_until:
            try:
                return await self._call(to, KEEP_2, question, seconds)
            except Refused as refusal:
                # A 0.3.0 node denies an unknown method to a user who is not an operator.
                if refusal.code != "UNIMPLEMENTED" and from_rpc_refusal(refusal) is None:
                    raise
        reply = await self._call(to, KEEP, question, seconds)
        if self._loop.time() > self._old_until:
            self._old_until = self._loop.time() + SURE_SECONDS
        return reply._replace(base=Base(reply.version) if reply.version else own.base)

    async def _call(
        self, to: Address, method: str, question: Question, seconds: float
    ) -> HintedReply:
        body = encode_question(question, method)
        try:
            return decode_hinted_reply(
                await self._transport.call(to, method, body, timeout=seconds), method
            )
        except BadFrame as error:
            raise Unknown(str(error)) from None

    async def _lose(self, node: Address) -> None:
        if self._home == node:
            self._leave()
        # The same node may be selected again and reject the retry.
        await asyncio.sleep(PAUSE_SECONDS)

    def _leave(self) -> None:
        """Give up on the current node. Its prefixes apply until a node responds."""
        self._home, self._heard_at, self._old_until = None, -inf, -inf

    async def close(self) -> None:
        self._is_closed = True
        await cancel_and_wait(self._looking)

    async def _look(self, seconds: float) -> None:
        """Find an available node, preferring the current one.

        Concurrent callers share one search. They do not wait for it if no node accepted hinted
        writes the last time.
        """
        if self._looking is None or self._looking.done():
            self._looking = start_background_task(
                self._find(), "failed to find a node that accepts hinted writes"
            )
        if self._home is not None or self._heard_at == -inf:
            ended = asyncio.Event()
            self._looking.add_done_callback(lambda _: ended.set())
            with suppress(TimeoutError):
                await asyncio.wait_for(ended.wait(), seconds)

    async def _find(self) -> None:
        self._denial = None
        if self._home is not None:
            if self._stay(await self._answers([self._home], LOOK_SECONDS)):
                return
            self._leave()
        answers = await self._answers(self._nodes(), FIND_SECONDS)
        if not answers:
            self._leave()
        elif not self._stay(answers):
            self._home, self._about, self._heard_at = None, NO_HINT_NODE, self._loop.time()

    def _stay(self, answers: Mapping[Address, HintQueueStatus]) -> bool:
        """Select the first node that accepts hinted writes. Return False if there is none."""
        for node, about in answers.items():
            if about.prefixes:
                self._home, self._about, self._heard_at = node, about, self._loop.time()
                return True
        return False

    async def _answers(
        self, nodes: Sequence[Address], seconds: float
    ) -> Mapping[Address, HintQueueStatus]:
        """Probe the nodes, and return the responses in node order.

        Probing stops once the first node that accepts hinted writes is known. The fixed order makes
        consecutive CLI commands choose the same node. After the first response, earlier nodes get
        another `LOOK_SECONDS`.
        """
        said: dict[Address, HintQueueStatus | None] = {}
        answered = asyncio.Event()

        async def ask(node: Address) -> None:
            said[node] = await self._about_of(node, seconds)
            answered.set()

        def is_open() -> bool:
            """Return whether a pending node precedes all that are known to accept hints."""
            heard = (said.get(node) or NO_HINT_NODE for node in takewhile(said.__contains__, nodes))
            return any(node not in said for node in nodes) and not any(a.prefixes for a in heard)

        asks = [
            start_background_task(
                ask(node), "failed to query a node for its hinted handoff prefixes"
            )
            for node in nodes
        ]
        until = self._loop.time() + seconds
        try:
            with suppress(TimeoutError):
                while is_open():
                    if any(said.values()):
                        until = min(until, self._loop.time() + LOOK_SECONDS)
                    async with asyncio.timeout_at(until):
                        await answered.wait()
                    answered.clear()
        finally:
            await cancel_and_wait(*asks)
        return {node: about for node in nodes if (about := said.get(node)) is not None}

    async def _about_of(self, node: Address, seconds: float) -> HintQueueStatus | None:
        try:
            return await answer_of(self._transport, node, ABOUT, HintQueueStatus, seconds=seconds)
        except Refused as refusal:
            if from_rpc_refusal(refusal) is not None:
                self._denial = refusal
            return NO_HINT_NODE if refusal.code == "UNIMPLEMENTED" else None  # An older version.
        except (RpcError, BadAdmin):
            return None


async def _pause_before_search(left: float) -> None:
    """Wait before a write searches for a node again, or raise `Unavailable` if no time is left."""
    if left <= SEARCH_PAUSE_SECONDS:
        raise Unavailable(
            "no node that accepts hinted writes responded in time; the write was not applied. "
            "Check that the nodes are reachable, or retry with a longer timeout"
        )
    await asyncio.sleep(SEARCH_PAUSE_SECONDS)


def _checked(reply: HintedReply) -> HintedReply | None:
    """Return the node's response, or None if it does not handle the key. Raise its errors."""
    match reply.end:
        case HintedStatus.NOT_HERE:
            return None
        case HintedStatus.REFUSED:
            raise Unavailable(reply.why)
        case HintedStatus.UNKNOWN:
            raise OutcomeUnknown(reply.why)
        case HintedStatus.DONE | HintedStatus.KEPT | HintedStatus.SUPERSEDED | HintedStatus.FORKED:
            return reply
