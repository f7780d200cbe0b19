"""The clients of an embedded store, which bypass the transport for single gets and plain writes.

Gets and small blocking listings are served by `EmbeddedReads`.

A blocking write goes through the request engine as usual, which
numbers it and enforces its timeout, but its first attempt is proposed without a frame. The link
receives the result as if it had sent that frame, so a retry reuses the sequence number, and the
write is applied at most once.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from sys import is_finalizing
from typing import TYPE_CHECKING, Any, Final, cast

from labrpc.transport import Address
from raft.errors import OutcomeUnknown
from shardkv.client.blocking import LoopCaller
from shardkv.client.calling_thread import CallingThread
from shardkv.client.clerk import Clerk, reject_file_head
from shardkv.client.engine.arguments import encode_key, positive_seconds
from shardkv.client.engine.leader_link import Attempt, LeaderLink
from shardkv.client.engine.operation import Pending
from shardkv.client.engine.operations import Operations
from shardkv.client.engine.read_session import ReadSession
from shardkv.consistency import LINEARIZABLE, Consistency, reading
from shardkv.group.server.write_pacing import WritePacer
from shardkv.node.embedded_reads import EmbeddedReads
from shardkv.protocol.command_codec import decode
from shardkv.protocol.commands import Mutation
from shardkv.protocol.compact_lists import CompactPage, CompactRequest
from shardkv.protocol.kv import FailureReason, Proposal, Reply, Status
from shardkv.types import Answer, Row

if TYPE_CHECKING:
    from shardkv.client.blocking_lists import FetchPages
    from shardkv.client.usage_reports import HotReport

GETS_PER_YIELD: Final = 8
"""A blocking get lets other threads run this often, or about every 50 microseconds in a loop."""


class EmbeddedClerk(Clerk):
    """The asyncio client of an embedded store. The other arguments are `Clerk`'s."""

    def __init__(
        self,
        *args: Any,
        reads: EmbeddedReads,
        pacer: WritePacer,
        storage_alarm: Callable[[], str],
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        self._reads = reads
        self._pacer = pacer
        self._operations.shared.storage_alarm = storage_alarm
        self._operations.shared.view.local_outage = storage_alarm

    async def get_row(
        self,
        key: bytes | str,
        *,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
        max_age: float | None = None,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> Row:
        if reading(consistency, max_age) is LINEARIZABLE and session is None:
            name = encode_key(key)
            self._operations.check_open()
            if timeout is not None:
                positive_seconds(timeout)
            if (row := self._reads.read(name)) is not None:
                await asyncio.sleep(0)  # A polling loop would otherwise starve the store.
                return reject_file_head(name, row)
        return await super().get_row(
            key, consistency=consistency, max_age=max_age, session=session, timeout=timeout
        )

    async def hot(
        self, prefix: bytes | str = b"", *, limit: int = 10, timeout: float | None = None
    ) -> "HotReport":
        self._operations.check_open()
        self._reads.sample()
        return await super().hot(prefix, limit=limit, timeout=timeout)


class EmbeddedCalls(CallingThread):
    """The single-key calls of a blocking embedded store. Create it on the store's event loop."""

    def __init__(self, clerk: Clerk, on_loop: LoopCaller, yield_gil: Callable[[], None]) -> None:
        assert isinstance(clerk, EmbeddedClerk)
        super().__init__(clerk, cast(Any, None), on_loop)  # Only `_run` would borrow connections.
        self._reads = clerk._reads
        self._yield_gil = yield_gil
        self._pacer = clerk._pacer

    def read_row(self, key: bytes) -> Row:
        return self._read(key, None)

    def _read(self, key: bytes, timeout: float | None) -> Row:
        if not is_finalizing():
            if timeout is not None:
                positive_seconds(timeout)
            if len(self._reads.served) % GETS_PER_YIELD == GETS_PER_YIELD - 1:
                self._yield_gil()
            if (row := self._reads.read(key)) is not None:
                return row
        return super()._read(key, timeout)

    def _run(self, engine: Operations, pending: Pending, timeout: float | None) -> Any:
        return self._on_loop(self._begin, engine, pending, timeout)

    def _read_pages(self, request: CompactRequest, seconds: float) -> CompactPage | None:
        if is_finalizing():
            return None
        self._yield_gil()
        return self._reads.read_page(request)  # An embedded store has one group.

    # On the event loop

    def _page_source(self) -> "FetchPages":
        return self._read_pages

    def _begin(
        self, engine: Operations, pending: Pending, timeout: float | None
    ) -> asyncio.Future[Any]:
        """Submit an operation to the engine, and take a plain write back from its link's queue."""
        pending.future = self._loop.create_future()
        engine.submit(pending, timeout).add_done_callback(lambda _: engine.abandon(pending))
        is_plain = type(pending) is Pending and pending.read_session is None
        if is_plain and pending.session is not None and (route := engine.borrow_route(pending)):
            link, leader = route
            for queued in link.drain_queue():
                if queued is not pending or not self._propose(link, leader, pending):
                    link.enqueue(queued)
        return pending.future

    def _propose(self, link: LeaderLink, leader: Address, write: Pending) -> bool:
        """Propose a write and return True, unless it may have to be paced or rejected."""
        server, data = self._reads.server, cast(bytes, write.to_wire())
        if self._pacer.is_active or not server.is_durable():
            return False
        command = cast(Mutation, decode(data))
        has_disk_space = server.has_disk_space()
        if server.proposal_filter.check(command, has_disk_space=has_disk_space) is not None:
            return False
        write.send_count, write.in_flight = 1, True
        proposed = server.rsm.submit_frame((data,), (command,))
        proposed.add_done_callback(partial(_on_outcome, server.is_durable, link, leader, write))
        self._reads.count((Proposal(data, command),))
        return True


def _on_outcome(
    is_durable: Callable[[], bool],
    link: LeaderLink,
    leader: Address,
    write: Pending,
    proposed: asyncio.Future[list[object]],
) -> None:
    """Pass an outcome of `submit_frame` to the link. Only one of its errors is not definite."""
    (outcome,) = proposed.result()
    if not is_durable():
        outcome = OutcomeUnknown("the store's files are damaged")
    failure = FailureReason.UNKNOWN if isinstance(outcome, OutcomeUnknown) else FailureReason.BUSY
    reply = Reply(Status.ANSWERED, results=(outcome if isinstance(outcome, Answer) else failure,))
    write.in_flight = False
    if not write.future.done():
        link.resume(write, Attempt(leader, 0, reply, 0.0))
