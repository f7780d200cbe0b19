"""The write methods of a held lock, which are fenced wherever they are called.

Inside the lock's block, the store's own methods are fenced in the same way (`writer.py`). These
serve code that runs elsewhere, such as a thread that existed before the block.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING

from shardkv.client.scope import Fence, LockScope
from shardkv.client.txn.optimistic import Transaction, transact
from shardkv.common.transactions import TxnCheck, TxnResult, TxnWrite
from shardkv.common.types import KEEP, BatchOperation, Keep, KeyVersion
from shardkv.recipes.files import Files

if TYPE_CHECKING:
    from shardkv.client.stores import RecipeStore


class Fenced(Fence):
    """Write methods that take effect only if a lock's claim still exists."""

    def __init__(self, store: "RecipeStore", claim: bytes, token: int) -> None:
        super().__init__(claim, token)
        self._store = store

    def _scope(self) -> LockScope:
        return LockScope(self._store._internals, self, is_explicit=True)

    async def txn(
        self,
        checks: Iterable[TxnCheck],
        writes: Iterable[TxnWrite] = (),
        *,
        timeout: float | None = None,
    ) -> TxnResult:
        """Run `Store.txn` on any keys, provided that the lock is still held when it commits.

        Raises:
            LockLost: The lock is no longer held. Nothing was written.
        """
        with self._scope():
            return await self._store.txn(checks, writes, timeout=timeout)

    async def put(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        if_version: int | None = None,
        ttl: float | timedelta | Keep | None = None,
        timeout: float | None = None,
    ) -> KeyVersion:
        """Write a key as `Store.put` does, or raise `LockLost` if the lock is no longer held."""
        with self._scope():
            return await self._store.put(
                key, value, ttl=ttl, if_version=if_version, timeout=timeout
            )

    async def append(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        ttl: float | timedelta | Keep | None = KEEP,
        timeout: float | None = None,
    ) -> KeyVersion:
        """Append as `Store.append` does, or raise `LockLost` if the lock is no longer held."""
        with self._scope():
            return await self._store.append(key, value, ttl=ttl, timeout=timeout)

    async def delete(
        self, key: bytes | str, *, if_version: int | None = None, timeout: float | None = None
    ) -> None:
        """Delete as `Store.delete` does, or raise `LockLost` if the lock is no longer held."""
        with self._scope():
            await self._store.delete(key, if_version=if_version, timeout=timeout)

    async def add(
        self,
        key: bytes | str,
        number: int = 1,
        *,
        ttl: float | timedelta | Keep | None = KEEP,
        timeout: float | None = None,
    ) -> int:
        """Add to a key as `Store.add` does, or raise `LockLost` if the lock is no longer held."""
        with self._scope():
            return await self._store.add(key, number, ttl=ttl, timeout=timeout)

    async def batch(
        self, operations: Iterable[BatchOperation], *, timeout: float | None = None
    ) -> Sequence[KeyVersion]:
        """Apply several writes atomically, or raise `LockLost` if the lock is no longer held.

        Unlike `Store.batch`, this has the limits and errors of `txn`, in which the lock counts as
        one check. It accepts more than 128 operations, `Add`, and an empty list.
        """
        done = await self.txn((), operations, timeout=timeout)
        return [KeyVersion(version) for version in done.versions]

    async def transact[T](
        self, function: Callable[[Transaction], Awaitable[T]], *, timeout: float | None = None
    ) -> T:
        """Run a function as `Store.transact` does, committing only if the lock is still held.

        Raises:
            LockLost: The lock is no longer held. Nothing was written.
        """
        with self._scope():
            return await transact(self._store, function, timeout)

    @property
    def files(self) -> Files:
        """A fenced version of `Store.files`.

        A file is published only if the lock is still held when it is closed. Otherwise closing it
        raises `LockLost`.
        """
        from shardkv.util.wall_clock import wall_ms

        return Files(self._store, wall_ms, self._store._internals.rng, self._scope)
