"""The blocking client's watches, which wrap those of `watches.py`."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from types import TracebackType
from typing import NamedTuple

from shardkv.client import watches
from shardkv.client.blocking import Cleanup, LoopCaller
from shardkv.common.coordination import Change
from shardkv.errors import Closed


class _Batch(NamedTuple):
    number: int
    changes: Iterator[Change]


class Watch(Iterator[Change]):
    """An iterator of `Change` events, returned by `Store.watch`.

    It yields the latest state of each changed key and never misses a key. If a wait is interrupted,
    for example by Ctrl-C, no event is lost: the next call returns it.

    The watch is closed at the end of a `with` block, by `close`, or when it is garbage-collected.
    """

    def __init__(self, on_loop: LoopCaller, watch: watches.Watch) -> None:
        self._on_loop = on_loop
        self._watch = watch
        self._batch = _Batch(0, iter(()))
        self._fetched: tuple[int, Sequence[Change]] = (0, ())  # Accessed only by the loop's thread.

    def __next__(self) -> Change:
        """Wait for the next change. Iteration stops when any thread closes the watch or store."""
        for fetched in self._batch.changes:
            return fetched
        try:
            change = self.next()
        except Closed as error:
            if self._watch.failure is not None or type(error) is not Closed:
                raise  # The watch failed, or this is a forked process.
            raise StopIteration from None
        assert change is not None, "a wait without a timeout always returns a change"
        return change

    def next(self, timeout: float | None = None) -> Change | None:
        """Return the next change, or None if there is none within `timeout` seconds.

        A timeout loses no events.

        Args:
            timeout: The number of seconds to wait. Use 0 to poll, or None to wait indefinitely.

        Raises:
            Closed: The watch or its store is closed.
        """
        while True:
            for change in self._batch.changes:
                return change
            number, changes = self._on_loop(self._fetch, self._batch.number, timeout)
            if not changes:
                return None
            self._batch = _Batch(number, iter(changes))

    async def _fetch(self, after: int, timeout: float | None) -> tuple[int, Sequence[Change]]:
        """Return the batch after number `after`, or an empty batch on timeout.

        If the caller was interrupted before it received a batch, the same batch is returned again.
        There is no await between taking a batch and saving it.
        """
        if self._fetched[0] == after:
            changes = self._watch.ready(watches.CHANGES_PER_FETCH) if timeout is None else ()
            if not changes:
                if (first := await self._watch.next(timeout)) is None:
                    return after, ()
                changes = (first, *self._watch.ready(watches.CHANGES_PER_FETCH - 1))
            self._fetched = after + 1, changes
        return self._fetched

    def close(self) -> None:
        """Close the watch. Further calls have no effect."""
        with suppress(Closed):  # Closing the store has already closed the watch.
            self._on_loop(Cleanup(self._watch.aclose))

    def __enter__(self) -> "Watch":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()
