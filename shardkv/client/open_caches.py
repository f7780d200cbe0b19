"""Tells a client's read caches (`recipes/cache.py`) of the client's own writes."""

from collections.abc import Callable, Sequence
from typing import Protocol

from shardkv.client.txn.transaction import Write


class OpenCache(Protocol):
    def _invalidate(self, name: bytes) -> None: ...
    def _invalidate_all(self, is_selected: Callable[[bytes], bool]) -> None: ...


def invalidate_written(caches: frozenset[OpenCache], writes: Sequence[Write]) -> None:
    """Invalidate the keys of writes that may have been applied. Thread-safe."""
    for cache in caches:
        for write in writes:
            cache._invalidate(write.key)
