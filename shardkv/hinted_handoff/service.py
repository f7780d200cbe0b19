"""The RPC service for reads and writes with `consistency="one"`."""

from functools import partial
from typing import Final

from labrpc.errors import Refused
from labrpc.transport import Transport
from shardkv.errors import InvalidArgument, OutcomeUnknown, ShardKVError
from shardkv.hinted_handoff.queue import HintedWriteQueue
from shardkv.protocol.admin import Nothing, rpc_handler
from shardkv.protocol.commands import NO_BASE, NO_STAMP, Base, Stamp
from shardkv.protocol.hinted_handoff import (
    ABOUT,
    KEEP,
    KEEP_2,
    HintedOp,
    HintedReply,
    HintedStatus,
    HintQueueStatus,
    Question,
    decode_question,
    encode_hinted_reply,
)
from shardkv.protocol.kv import BadFrame
from shardkv.server.service import INVALID

ANSWER_SECONDS: Final = 0.2
"""The part of the caller's timeout that is reserved for sending the response."""


class HintedHandoffService:
    """The handlers for the methods in `protocol/hinted_handoff.py`."""

    def __init__(self, hint_queue: HintedWriteQueue) -> None:
        self._hint_queue = hint_queue

    def serve(self, transport: Transport) -> None:
        for method in (KEEP, KEEP_2):
            transport.serve(method, partial(self.keep, method=method))
        transport.serve(ABOUT, rpc_handler(Nothing, self.about))

    async def about(self, _: Nothing) -> HintQueueStatus:
        """Describe this node's hinted writes."""
        self._refuse_if_stopping()
        return self._hint_queue.about()

    async def keep(self, body: bytes, method: str = KEEP) -> bytes:
        """Read or write one key."""
        self._refuse_if_stopping()
        try:
            question = decode_question(body, method)
        except BadFrame as error:
            raise Refused(INVALID, str(error)) from None
        reply = await self._answer(question)
        return encode_hinted_reply(reply._replace(node=self._hint_queue.node), method)

    def _refuse_if_stopping(self) -> None:
        """Reject calls during shutdown.

        Clients of every version try another node when they receive UNAVAILABLE.
        """
        if self._hint_queue.is_stopping:
            raise Refused("UNAVAILABLE", f"{self._hint_queue.node} is shutting down")

    async def _answer(self, question: Question) -> HintedReply:
        act, key, value, wait_ms, own, stamp = question
        seconds = max(wait_ms / 1000 - ANSWER_SECONDS, wait_ms / 2000)
        try:
            reply = await self.ask(act, key, value, seconds, own, stamp)
        except InvalidArgument as error:
            raise Refused(INVALID, str(error)) from None
        except OutcomeUnknown as error:
            return HintedReply(HintedStatus.UNKNOWN, why=str(error))
        except ShardKVError as error:
            self._refuse_if_stopping()  # the write was not applied, so another node may accept it
            return HintedReply(HintedStatus.REFUSED, why=str(error))
        return reply or HintedReply(HintedStatus.NOT_HERE)

    async def ask(
        self,
        act: HintedOp,
        key: bytes,
        value: bytes | None,
        seconds: float,
        own: Base = NO_BASE,
        stamp: Stamp = NO_STAMP,
    ) -> HintedReply | None:
        """Execute a request on this node, like `HintNodes.ask`.

        HTTP and typed gRPC requests call this directly.
        """
        hint_queue = self._hint_queue
        if act is HintedOp.PEEK:
            return hint_queue.peek(key, stamp)
        if not hint_queue.covers(key):
            return None
        if act is HintedOp.GET:
            return await hint_queue.read(key, seconds, stamp)
        return await hint_queue.write(key, value, seconds, own, stamp)
