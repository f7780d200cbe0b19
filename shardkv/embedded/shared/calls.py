"""The blocking calls of an embedded or shared store, whose point reads first try local memory."""

import time
from collections.abc import Callable, Sequence
from typing import Any, Final

from shardkv.client.bulk_reads import get_cached_values
from shardkv.client.engine.arguments import positive_seconds
from shardkv.common.types import Row
from shardkv.store.calling_thread import CallingThread

GETS_PER_YIELD: Final = 16
"""A thread lets others run this often, or about every 50 microseconds in a loop of gets."""


class SharedCalls(CallingThread):
    """The calls of a blocking store on this machine. The other arguments are `CallingThread`'s.

    Args:
        cached_row: `TableReader.get` or `EmbeddedReads.read`.
        yield_gil: Lets other threads run if one is waiting for the event loop.
    """

    def __init__(
        self, *args: Any, cached_row: Callable[[bytes], Row | None], yield_gil: Callable[[], None]
    ) -> None:
        super().__init__(*args)
        self._cached_row = cached_row
        self._yield_gil = yield_gil
        self._gets = 0

    def _read_many(
        self, keys: Sequence[Any], timeout: float | None
    ) -> tuple[dict[Any, bytes | None], list[Any]]:
        values, missing = get_cached_values(self._cached_row, keys)
        self._finish_cached_read(timeout)
        if missing:
            found, missing = super()._read_many(missing, timeout)
            values.update(found)
        return values, missing

    def read_row(self, key: bytes, timeout: float | None = None) -> Row:
        return self._read(key, timeout)

    def _read(self, key: bytes, timeout: float | None) -> Row:
        row = self._cached_row(key)
        if row is None:
            return super()._read(key, timeout)
        self._finish_cached_read(timeout)
        return row

    def _finish_cached_read(self, timeout: float | None) -> None:
        if timeout is not None:
            positive_seconds(timeout)
        self._gets += 1
        if self._gets % GETS_PER_YIELD == 0:
            # A thread that never blocks would keep the GIL from each other call for 5 ms at a time.
            if self._threads:
                time.sleep(0)
            else:
                self._yield_gil()
