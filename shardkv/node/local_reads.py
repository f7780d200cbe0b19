"""A fast path for a node's own linearizable reads when it leads the key's group.

HTTP and typed gRPC read through the node's client. On the leader, routing, tracking, encoding and
decoding such a read cost more than the read itself. `LocalReads` instead collects the keys into a
frame and passes it, unencoded, to `StoreService.handle_frame`, which also serves the frames of
remote clients. Admission, metrics, the ReadIndex barrier and the check of shard ownership are
therefore the same code for both.

Invariants:

- *A read joins only a frame that has not been submitted yet.* The frame's barrier therefore starts
  after the read did, and the read sees every write that was acknowledged before it.
- *Only a row completes a read.* After any other result, or after `FRAME_SECONDS` without one, the
  ordinary client repeats the read. Only that client retries, follows redirects and reports errors.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from raft.errors import UnreadableValue
from raft.types import GroupId
from shardctrler.types import View
from shardkv.client.engine.arguments import encode_key
from shardkv.client.engine.inner_forms import value_row
from shardkv.client.engine.leader_link import FRAME_OPERATIONS
from shardkv.client.engine.read_session import ReadSession
from shardkv.common.routing import Routing
from shardkv.common.types import Row
from shardkv.group.server.group import GroupServer
from shardkv.group.server.service import StoreService
from shardkv.protocol.consistency import Consistency
from shardkv.protocol.kv import Frame, Get, Result
from shardkv.store.async_store import AsyncStore

FRAME_SECONDS: Final = 0.4
"""How long a frame may wait for its barrier before its reads are left to the ordinary client."""
TIMEOUT_SECONDS_MIN: Final = 2 * FRAME_SECONDS + 0.05
"""Minimum timeout for a local read, which may also have to wait for the preceding frame."""
GATHER_ITERATIONS: Final = 16
GATHER_SECONDS: Final = 0.005
"""Limits on the pause between two frames (`LocalReads._wait_for_batch`).

A caller needs about 3 event loop iterations to send its next read through HTTP, and about 12
through gRPC.
"""

_LINEARIZABLE: Final = Consistency.LINEARIZABLE
_Read = tuple[Get, "asyncio.Future[Row | None]"]


class LocalReads:
    """The reads that wait for this node's replicas. Each group has one frame in flight at a time.

    Args:
        view: Returns the newest configuration that the node knows.
    """

    def __init__(
        self, service: StoreService, view: Callable[[], View | None], routing: Routing
    ) -> None:
        self._service = service
        self._view = view
        self._routing = routing
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[GroupId, list[_Read]] = {}  # A group has an entry while it has a task.
        self._tasks: dict[asyncio.Task[None], None] = {}
        self._is_closed = False

    def read(self, key: bytes) -> "asyncio.Future[Row | None] | None":
        """Start a read. If this or its future returns None, use the ordinary client."""
        view = self._view()
        if view is None or self._is_closed:
            return None
        gid = view.config.shards[self._routing(key)]
        waiting = self._waiting.get(gid)
        if waiting is None:
            if not _can_read(self._service.groups.get(gid)):
                return None
            waiting = self._waiting[gid] = []
            task = self._loop.create_task(self._serve(gid, waiting))
            self._tasks[task] = None
            task.add_done_callback(self._tasks.pop)
        elif len(waiting) >= FRAME_OPERATIONS:
            return None
        future: asyncio.Future[Row | None] = self._loop.create_future()
        waiting.append((Get(key), future))
        return future

    async def close(self) -> None:
        """Accept no more reads, and wait for those in flight."""
        self._is_closed = True
        await asyncio.gather(*self._tasks)

    async def _serve(self, gid: GroupId, waiting: list[_Read]) -> None:
        reads: list[_Read] = []
        try:
            while waiting and _can_read(self._service.groups.get(gid)):
                reads = waiting.copy()
                waiting.clear()
                results = await self._read_batch(gid, reads)
                if not results:
                    return
                for (_, future), result in zip(reads, results, strict=True):
                    if not future.done():
                        future.set_result(result if type(result) is Row else None)
                if waiting:
                    await self._wait_for_batch(waiting, len(waiting) + len(reads))
        finally:
            del self._waiting[gid]
            for _, future in reads + waiting:
                if not future.done():
                    future.set_result(None)

    async def _wait_for_batch(self, waiting: list[_Read], expected: int) -> None:
        """Give the callers that were just served a chance to join the next frame.

        This only yields to other work and never sleeps, so it takes microseconds on an idle node.
        """
        until = self._loop.time() + GATHER_SECONDS
        for _ in range(GATHER_ITERATIONS):
            await asyncio.sleep(0)
            if len(waiting) >= min(expected, FRAME_OPERATIONS) or self._loop.time() >= until:
                return

    async def _read_batch(self, gid: GroupId, reads: list[_Read]) -> tuple[Result, ...]:
        """Return one result for each read, or () if the group did not serve them."""
        frame = Frame(gid, 0, tuple([get for get, _ in reads]))
        try:
            async with asyncio.timeout(FRAME_SECONDS):
                return (await self._service.handle_frame(frame)).results
        except TimeoutError, UnreadableValue:
            return ()


def _can_read(server: GroupServer | None) -> bool:
    """Return whether a replica leads its group and would serve a frame without delay.

    A replica of a group that was recovered without it is excluded, since clients no longer route to
    it. So is one that holds requests for an incoming shard, which would delay reads of all other
    shards.
    """
    return (
        server is not None
        and server.rsm.is_leader
        and server.has_current_uuid
        and not server.incoming
    )


class NodeStore(AsyncStore):
    """A node's own client, which tries `LocalReads` first. It takes a store's arguments too."""

    def __init__(self, *args: Any, local: LocalReads, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._local = local

    async def get_row(
        self,
        key: bytes | str,
        *,
        consistency: Consistency | str = Consistency.LINEARIZABLE,
        max_age: float | None = None,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> Row:
        if (
            consistency is _LINEARIZABLE
            and max_age is None
            and session is None
            and timeout is not None
            and timeout >= TIMEOUT_SECONDS_MIN
            and (read := self._local.read(encode_key(key))) is not None
        ):
            started = self._internals.clock()
            row = await read
            if row is not None:
                return value_row(key, row)
            timeout -= self._internals.clock() - started
        return await super().get_row(
            key, consistency=consistency, max_age=max_age, session=session, timeout=timeout
        )

    async def close(self) -> None:
        await self._local.close()
        await super().close()
