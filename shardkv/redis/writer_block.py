"""Blocks other writers for one attempt of a run that keeps losing conflicts.

An attempt that copies or combines large collections takes longer than the interval between another
client's writes, so it would lose every time. The executor therefore takes read locks on the keys
that it lost, runs the attempt, and releases the locks just before it commits. Blocked writers are
backing off at that moment, so the commit almost always arrives first.

The locks only help a run to make progress. Its commit still checks every version, so a lock that is
refused or lost costs at most another attempt.
"""

import asyncio
import logging
from typing import Final

from raft.host.background import wait_for_event, wait_shielded
from shardkv.errors import ShardKVError
from shardkv.redis.store_client import StoreClient, internals_of

log = logging.getLogger("shardkv.redis")
BLOCK_SECONDS_MAX: Final = 2.0
"""Maximum time for which writers are blocked. It is half of the gateway's default timeout."""


class WriterBlock:
    """The read locks of one run."""

    def __init__(self, kv: StoreClient) -> None:
        self._kv = kv
        self._names: dict[bytes, bool] = {}
        self._holder: tuple[asyncio.Task[None], asyncio.Event] | None = None

    async def block(self, name: bytes, seconds: float) -> None:
        """Lock this key and those of earlier calls. Return once that has succeeded or failed."""
        await self.release()
        self._names[name] = True
        settled, released = asyncio.Event(), asyncio.Event()
        holding = self._hold(min(seconds, BLOCK_SECONDS_MAX), settled, released)
        self._holder = asyncio.ensure_future(holding), released
        await settled.wait()

    async def release(self) -> None:
        """Release the locks, if any are held."""
        if self._holder is not None:
            (task, released), self._holder = self._holder, None
            released.set()
            await wait_shielded(task)  # A canceled run must still release its locks.

    async def _hold(self, seconds: float, settled: asyncio.Event, released: asyncio.Event) -> None:
        async def wait() -> None:
            settled.set()
            await wait_for_event(released, seconds)
            released.set()

        try:
            await internals_of(self._kv).read_locked(self._names, wait, timeout=seconds)
        except ShardKVError as error:  # For example, a key has been deleted.
            log.debug("could not block the writers of a contended key: %s", error)
            self._names = {}
        finally:
            settled.set()
