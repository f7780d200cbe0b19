"""Writes that a node runs in the same way for an HTTP and a typed gRPC caller."""

import asyncio
from typing import Any, Final

from raft.host.background import wait_for_event
from shardkv.client.key_range import KeyRange
from shardkv.common.types import Keep, KeyVersion
from shardkv.errors import InvalidArgument
from shardkv.frontend.authorized_store import Store, store_internals
from shardkv.protocol.consistency import ALL, allows_hinted_write
from shardkv.protocol.hinted_handoff import HintedWriteResult

REPORT_SECONDS: Final = 0.5
"""Interval between progress messages, which also keep proxies from closing the connection."""
MANY_KEYS_MAX: Final = 512
"""Maximum number of keys in one request to delete a list of keys."""
RENEWED_MAX: Final = 1024
"""Maximum number of keys in one renewal."""


async def put_or_delete(
    store: Store,
    key: bytes,
    value: bytes | None,
    level: str | None,
    *,
    ttl: float | Keep | None = None,
    timeout: float,
    **terms: Any,
) -> HintedWriteResult:
    """Write a key at a consistency level, or delete it if `value` is None.

    Unlike the store's methods, this reports which node holds a hinted write.

    Args:
        terms: The store's arguments `if_version`, `session` and `idempotency_key`.
    """
    if level is not None and allows_hinted_write(level, ttl, *terms.values()):
        return await store_internals(store).write_with_handoff(key, value, timeout=timeout)
    terms["consistency"] = ALL if level == ALL else None
    if value is None:
        await store.delete(key, timeout=timeout, **terms)
        return HintedWriteResult(KeyVersion(0))
    return HintedWriteResult(await store.put(key, value, ttl=ttl, timeout=timeout, **terms))


def check_key_count(count: int) -> None:
    """Raise `InvalidArgument` if a request lists too many keys to delete."""
    if count > MANY_KEYS_MAX:
        raise InvalidArgument(f"a request can delete at most {MANY_KEYS_MAX} keys, not {count}")


class RunningDelete:
    """A range delete in its own task, so that its caller can report progress.

    The caller must call `stop` when it no longer waits for the result.

    Attributes:
        deleted: The number of keys deleted so far.
    """

    def __init__(self, store: Store, keys: KeyRange, timeout: float | None) -> None:
        self.deleted = 0
        self._task = asyncio.create_task(keys.delete_in(store, self._on_progress, timeout))
        self._done = asyncio.Event()
        self._task.add_done_callback(lambda _: self._done.set())

    async def wait(self) -> bool:
        """Wait for up to `REPORT_SECONDS`. Return whether the delete is done; raise its error."""
        await wait_for_event(self._done, REPORT_SECONDS)
        if self._task.done():
            self._task.result()
        return self._task.done()

    def stop(self) -> None:
        """Start no more steps. Those in flight may still be applied."""
        if not self._task.cancel() and not self._task.cancelled():
            self._task.exception()  # The caller has either seen the error or disconnected.

    def _on_progress(self, deleted: int) -> None:
        self.deleted = deleted
