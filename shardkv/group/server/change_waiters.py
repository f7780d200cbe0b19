"""The requests that wait for a key or a prefix to change (`change_feed.py`).

Invariant: **a waiter costs nothing while other keys are written.** A changed key takes one lookup,
and one more for each watched prefix length that it reaches. A waiter also learns through which log
index nothing has changed for it, so it need not examine those changes later.
"""

import asyncio
from bisect import insort
from collections.abc import Iterable

from raft.types import Index

type Wakeup = "asyncio.Future[Index]"
"""Resolves to the last log index through which no watched key has changed since the wait began."""
type _Waiters = dict[Wakeup, asyncio.TimerHandle]


class ChangeWaiters:
    """The waiting requests of one group, indexed by key or prefix.

    Attributes:
        index: The log index through which changes have been passed to `wake`.
    """

    def __init__(self) -> None:
        self.index = Index(0)
        self._loop = asyncio.get_running_loop()
        self._by_key: dict[bytes, _Waiters] = {}
        self._by_prefix: dict[int, dict[bytes, _Waiters]] = {}  # By the length of the prefix.
        self._lengths: list[int] = []  # The keys of `_by_prefix`, in ascending order.

    def __bool__(self) -> bool:
        return bool(self._by_key or self._by_prefix)

    def add(self, key: bytes, is_exact: bool, deadline: float) -> Wakeup:
        """Wait for a change of a key, or of a key with this prefix, until loop time `deadline`."""
        if not is_exact and len(key) not in self._by_prefix:
            self._by_prefix[len(key)] = {}
            insort(self._lengths, len(key))
        wakeup: Wakeup = self._loop.create_future()
        timer = self._loop.call_at(deadline, self._wake_one, key, is_exact, wakeup)
        self._table(key, is_exact).setdefault(key, {})[wakeup] = timer
        return wakeup

    def wake(self, keys: Iterable[bytes], index: Index) -> None:
        """Wake the waiters of the keys that were changed by the batch that ends at `index`."""
        for key in keys:
            if key in self._by_key:
                self._wake_waiters(key, True)
            prefixes: list[bytes] = []
            for length in self._lengths:
                if length > len(key):
                    break
                if key[:length] in self._by_prefix[length]:
                    prefixes.append(key[:length])
            for prefix in prefixes:
                self._wake_waiters(prefix, False)
        self.index = index

    def wake_all(self) -> None:
        for key in list(self._by_key):
            self._wake_waiters(key, True)
        for prefix in [prefix for table in self._by_prefix.values() for prefix in table]:
            self._wake_waiters(prefix, False)

    def _table(self, key: bytes, is_exact: bool) -> dict[bytes, _Waiters]:
        return self._by_key if is_exact else self._by_prefix[len(key)]

    def _wake_waiters(self, key: bytes, is_exact: bool) -> None:
        for wakeup in list(self._table(key, is_exact)[key]):
            self._wake_one(key, is_exact, wakeup)

    def _wake_one(self, key: bytes, is_exact: bool, wakeup: Wakeup) -> None:
        table = self._table(key, is_exact)
        table[key].pop(wakeup).cancel()
        if not table[key]:
            del table[key]
        if not table and not is_exact:
            del self._by_prefix[len(key)]
            self._lengths.remove(len(key))
        if not wakeup.done():  # Its request may have been canceled.
            wakeup.set_result(self.index)
