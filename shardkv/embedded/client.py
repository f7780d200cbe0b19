"""The clients of an embedded store.

Gets and small blocking listings are served by `EmbeddedReads`. A blocking write makes its first
attempt as in a cluster client (`calling_thread.py`), on a connection that calls the node's handler.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from sys import is_finalizing
from typing import TYPE_CHECKING, Any, cast

from labrpc.errors import Unknown
from labrpc.inproc import InprocTransport
from labrpc.transport import Address
from shardkv.client.engine.operation import Pending
from shardkv.client.engine.operations import Operations
from shardkv.client.internals import internals_of
from shardkv.common.types import Row
from shardkv.embedded.reads import EmbeddedReads
from shardkv.embedded.shared.calls import SharedCalls
from shardkv.errors import Closed, possibly_applied
from shardkv.protocol.list_pages import ListReply, ListRequest
from shardkv.store.async_store import AsyncStore
from shardkv.store.calling_thread import Begin

if TYPE_CHECKING:
    from labrpc.grpc.client.blocking_pool import BlockingPool
    from shardkv.client.loop_thread import RunningStore
    from shardkv.client.usage_reports import HotReport
    from shardkv.store.blocking_lists import FetchPages


class EmbeddedStore(AsyncStore):
    """The asyncio client of an embedded store. The other arguments are `AsyncStore`'s."""

    def __init__(
        self,
        *args: Any,
        reads: EmbeddedReads,
        storage_alarm: Callable[[], str],
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        self._reads = reads
        self._internals.cached_row = reads.read
        self._operations.shared.storage_alarm = storage_alarm
        self._operations.shared.view.local_outage = storage_alarm

    async def hot(
        self, prefix: bytes | str = b"", *, limit: int = 10, timeout: float | None = None
    ) -> "HotReport":
        self._operations.check_open()
        self._reads.sample()
        return await super().hot(prefix, limit=limit, timeout=timeout)


class _OwnNode:
    """Takes the place of a `BlockingPool` and of its connections. Any thread may use it."""

    is_reply_due = False
    used_at = 0.0

    def __init__(self, transport: InprocTransport, running: "RunningStore[AsyncStore]") -> None:
        self._transport = transport
        self._running = running

    def borrow(self, to: Address) -> "_OwnNode | None":
        return self if self._running.can_block() else None

    def release(self, connection: object) -> None:
        """Do nothing, because there are no connections to manage."""

    maybe_grow = drop_idle = release

    def call(self, method: str, body: bytes, timeout: float, *failover_options: object) -> bytes:
        call = partial(self._transport.call_inline, method, body, timeout)
        try:
            return self._running.run_within(timeout, call)
        except TimeoutError:
            raise Unknown(f"no response to {method} within {timeout:g} s") from None
        except Closed:
            raise Unknown("the store was closed") from None


class EmbeddedCalls(SharedCalls):
    """The calls of a blocking embedded store. Create it on the store's event loop."""

    def __init__(self, running: "RunningStore[AsyncStore]") -> None:
        store = running.client
        assert isinstance(store, EmbeddedStore)
        transport = internals_of(store).engine.network.transport
        assert isinstance(transport, InprocTransport)
        pool = cast("BlockingPool", _OwnNode(transport, running))
        self._reads = store._reads
        super().__init__(
            store, pool, running.run, cached_row=self._read_applied, yield_gil=running.yield_gil
        )

    def _read_applied(self, key: bytes) -> Row | None:
        return None if is_finalizing() else self._reads.read(key)

    def _run_in_engine(self, engine: Operations, pending: Pending, begin: Begin) -> Any:
        # Unlike that of a cluster client, this event loop ends when the store is closed.
        try:
            return self._on_loop(_abandon_if_cancelled, engine, pending, begin)
        except Closed:
            if pending.op is None or not pending.send_count:
                raise
        raise possibly_applied("the store was closed")

    def _read_pages(self, requests: Sequence[ListRequest], seconds: float) -> ListReply | None:
        if is_finalizing():
            return None
        self._yield_gil()
        (request,) = requests  # An embedded store has one group.
        return self._reads.read_page(request)

    # On the event loop

    def _page_source(self) -> "FetchPages":
        return self._read_pages


def _abandon_if_cancelled(
    engine: Operations, pending: Pending, begin: Begin
) -> asyncio.Future[Any]:
    future = begin()
    future.add_done_callback(lambda _: engine.abandon(pending))
    return future
