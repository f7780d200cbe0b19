"""The keys that a range delete selects."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple, Protocol

from shardkv.protocol.internal_keys import is_deleted_with


class RangeCounter(Protocol):
    async def count_deletable(self, keys: "KeyRange", timeout: float | None) -> int: ...


class RangeStore(Protocol):
    """The methods that `KeyRange` needs from a store or from its authorizing wrapper."""

    @property
    def _internals(self) -> RangeCounter: ...
    @property
    def delete_prefix(self) -> Callable[..., Awaitable[int]]: ...
    @property
    def delete_range(self) -> Callable[..., Awaitable[int]]: ...


class KeyRange(NamedTuple):
    """The keys that start with `prefix` and satisfy `start <= key < end`."""

    prefix: bytes
    start: bytes = b""
    end: bytes | None = None

    @property
    def is_empty(self) -> bool:
        return self.end is not None and self.start >= self.end

    def contains(self, key: bytes) -> bool:
        is_below_end = self.end is None or key < self.end
        return key.startswith(self.prefix) and self.start <= key and is_below_end

    def deletes(self, key: bytes) -> bool:
        """Return whether a range delete takes a user's key that is in the range."""
        return is_deleted_with(key, self.prefix, self.contains)

    async def count_in(self, store: RangeStore, timeout: float | None) -> int:
        """Return how many keys `delete_in` would delete, for a dry run or a progress bar."""
        if self.is_empty:
            return 0
        return await store._internals.count_deletable(self, timeout)

    async def delete_in(
        self, store: RangeStore, progress: Callable[[int], object], timeout: float | None
    ) -> int:
        """Delete the keys of a range that `selected_range` has validated."""
        how = {"all_keys": True, "progress": progress, "timeout": timeout}
        if self.start or self.end is not None:
            return await store.delete_range(self.start, self.end, **how)
        return await store.delete_prefix(self.prefix, **how)
