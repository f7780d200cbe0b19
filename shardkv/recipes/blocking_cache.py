"""The blocking client's read cache, which wraps that of `cache.py`."""

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from shardkv.client.blocking import BlockingWrapper, Cleanup, LoopCaller, blocking
from shardkv.client.dropped_stores import StoreHandle, WhenFreed
from shardkv.client.scope_inheritance import caller_scopes
from shardkv.errors import Closed
from shardkv.recipes import cache as caches

if TYPE_CHECKING:
    from shardkv.client.stores import RecipeStore


class Cache:
    """A client-side read cache for the keys under a prefix, returned by `Store.cache`.

    It can be shared between threads, and a forked process starts its own copy. It is closed at the
    end of a `with` block, by `close`, when it is garbage-collected, or when its store is closed.
    """

    def __init__(
        self,
        store: "BlockingWrapper[RecipeStore]",
        prefix: bytes | str,
        mib: float,
        max_age: float,
        *,
        lazy: bool = False,
    ) -> None:
        self._store = store
        self._arguments = prefix, mib, max_age
        # A parent process's cache is never closed here, because its event loop is gone.
        self._caches: dict[RecipeStore, caches.Cache] = {}
        self._closer: WhenFreed | None = None
        if not lazy:  # Otherwise the first read starts the watch, as it does after a fork.
            self._on_loop(self._wrapped.__aenter__)

    def get[Default](
        self,
        key: bytes | str,
        default: Default = None,  # type: ignore[assignment]  # defaults to None
        *,
        timeout: float | None = None,
    ) -> bytes | Default:
        cache = self._wrapped
        name = cache.name_of(key)
        caller_scopes()  # A lock may have been entered in a copy of this context.
        value = (cache.cached(name) or self._on_loop(cache.read, name, timeout)).value
        return default if value is None else value

    get.__doc__ = caches.Cache.get.__doc__
    put = blocking(caches.Cache.put)
    delete = blocking(caches.Cache.delete)

    @property
    def hits(self) -> int:
        """The number of reads that were served from memory."""
        return self._wrapped.hits

    @property
    def misses(self) -> int:
        """The number of reads that were not served from memory."""
        return self._wrapped.misses

    def close(self) -> None:
        """Stop the watch and drop all cached values. Further calls have no effect."""
        with suppress(Closed):  # Closing the store has already closed the cache.
            if self._caches:  # A lazy client must not connect only for this.
                self._on_loop(Cleanup(self._wrapped.aclose))

    def __enter__(self) -> "Cache":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def _on_loop(self) -> LoopCaller:
        return self._store._on_loop

    @property
    def _wrapped(self) -> caches.Cache:
        store = self._store._wrapped
        return self._caches.get(store) or self._on_loop(self._create_cache, store, self._on_loop)

    async def _create_cache(self, store: "RecipeStore", on_loop: LoopCaller) -> caches.Cache:
        if store not in self._caches:  # Two threads may have requested it.
            cache = self._caches[store] = caches.Cache(store, *self._arguments)
            if isinstance(on_loop, StoreHandle):
                self._closer = WhenFreed(partial(on_loop.running.schedule, cache.aclose))
        return self._caches[store]
