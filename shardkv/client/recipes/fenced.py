"""Fenced writes, which are applied only while a lock is held.

Each write is a transaction whose commit entry checks that the holder's claim still exists at its
version (the fencing token). A holder that was paused while the lock passed to another client
therefore cannot change anything.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar, cast

from shardkv.client.recipes.files import Files, PutHead
from shardkv.client.txn.optimistic import Transaction, transact
from shardkv.client.txn.transaction import to_operations
from shardkv.errors import CheckFailed, LockLost, ShardKVError
from shardkv.transactions import Add, TxnCheck, TxnResult, TxnWrite, Version
from shardkv.types import Append, BatchOperation, Delete, Keep, KeyVersion, Put

if TYPE_CHECKING:
    from shardkv.client.stores import RecipeStore

T = TypeVar("T")
INTERNAL_READS: Final = frozenset(
    {
        *("read_row", "read_stale_row", "get_ttl", "is_internal"),
        *("list_for_export", "list_stored", "count_deletable", "config", "shard_of"),
        *("retry_policy", "key_queues", "rng", "clock"),
        *("new_ticket", "range_shards", "one_per_group", "send_reservations"),
    }
)
"""The members of `ClientInternals` that write nothing."""
READS: Final = INTERNAL_READS | {
    *("get", "get_row", "get_many", "get_with_ttl", "remaining", "snapshot"),
    *("copies", "with_copies", "holder", "watch"),
    *("list", "list_page", "count", "usage", "hot", "shards_of", "session"),
}
"""The members of a client that write nothing. A fenced proxy forwards only these."""


def forward_read(clerk: "RecipeStore", name: str) -> Any:
    """Return a member of a clerk for a fenced proxy, so that no write is unfenced by default."""
    if name not in READS:
        raise AttributeError(f"{name} is not a listed read, and has no fenced version")
    return getattr(clerk._internals if name in INTERNAL_READS else clerk, name)


class Fenced:
    """Write methods that take effect only if a lock's claim still exists.

    Attributes:
        token: The fencing token. It is the claim's version, and is higher than that of every
            previous holder.
    """

    def __init__(self, clerk: "RecipeStore", claim: bytes, token: int) -> None:
        self.claim = claim
        self.token = int(token)
        self._clerk = clerk

    def check(self) -> None:
        """Raise `LockLost` if the lock is known to be lost, without contacting the cluster."""

    def lose(self) -> None:
        """Record that the lock is lost."""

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
        self.check()
        all_checks = (Version(self.claim, self.token), *to_operations(checks, "checks"))
        try:
            return await self._clerk._internals.txn_with_home(
                self.claim, all_checks, to_operations(writes, "writes"), timeout
            )
        except CheckFailed as error:
            if error.check == 0:
                self.lose()
                raise LockLost from None
            raise CheckFailed(error.check - 1, error.version, is_range=error.is_range) from None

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
        return await self._write_version(Put(key, value, if_version, ttl), timeout)

    async def append(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        ttl: float | timedelta | Keep | None = None,
        timeout: float | None = None,
    ) -> KeyVersion:
        """Append as `Store.append` does, or raise `LockLost` if the lock is no longer held."""
        return await self._write_version(Append(key, value, None, ttl), timeout)

    async def delete(
        self, key: bytes | str, *, if_version: int | None = None, timeout: float | None = None
    ) -> None:
        """Delete as `Store.delete` does, or raise `LockLost` if the lock is no longer held."""
        await self._write_version(Delete(key, if_version), timeout)

    async def add(
        self,
        key: bytes | str,
        number: int = 1,
        *,
        ttl: float | timedelta | Keep | None = None,
        timeout: float | None = None,
    ) -> int:
        """Add to a key as `Store.add` does, or raise `LockLost` if the lock is no longer held."""
        (total,) = (await self._write_one(Add(key, number, None, ttl), timeout)).numbers
        assert total is not None, "the result of an addition includes the sum"
        return total

    async def batch(
        self, operations: Iterable[BatchOperation], *, timeout: float | None = None
    ) -> Sequence[KeyVersion]:
        """Apply several writes atomically, or raise `LockLost` if the lock is no longer held.

        Unlike `Store.batch`, this has the limits and errors of `txn`, in which the lock counts as
        one check. It accepts more than 128 operations, `Add`, and an empty list.
        """
        done = await self.txn((), operations, timeout=timeout)
        return [KeyVersion(version) for version in done.versions]

    async def transact(
        self, function: Callable[[Transaction], Awaitable[T]], *, timeout: float | None = None
    ) -> T:
        """Run a function as `Store.transact` does, committing only if the lock is still held.

        Raises:
            LockLost: The lock is no longer held. Nothing was written.
        """
        return await transact(self.fenced, function, timeout)

    @property
    def files(self) -> Files:
        """A fenced version of `Store.files`.

        A file is published only if the lock is still held when it is closed. Otherwise closing it
        raises `LockLost`.
        """
        from shardkv.client.wall_clock import wall_ms

        return Files(self.fenced, wall_ms, self._clerk._internals.rng)

    @property
    def fenced(self) -> "RecipeStore":
        """A view of the client whose transaction and file writes are fenced by this lock."""
        return cast("RecipeStore", _FencedClerk(self._clerk, self))

    async def _write_version(self, write: TxnWrite, timeout: float | None) -> KeyVersion:
        (version,) = (await self._write_one(write, timeout)).versions
        return KeyVersion(version)

    async def _write_one(self, write: TxnWrite, timeout: float | None) -> TxnResult:
        try:
            return await self.txn((), (write,), timeout=timeout)
        except ShardKVError as error:
            error.operation = None  # A single write needs no index.
            raise


class _FencedClerk:
    """A client proxy that fences writes with a lock and forwards reads.

    File chunks are invisible, so they are written without fencing. The step that publishes a file
    (w4 in `shardkv/client/recipes/files.py`) is fenced, as are inline files and deletes. A paused
    holder that has lost the lock therefore cannot change any file, and its chunks are
    garbage-collected.
    """

    def __init__(self, clerk: "RecipeStore", held: Fenced) -> None:
        self._clerk = clerk
        self.txn = held.txn
        self.delete = held.delete
        self.put, self.set_ttls = clerk.put, clerk._internals.set_ttls  # For chunks and records.

    @property
    def _internals(self) -> Self:
        """This proxy, so that internal writes are also fenced or unavailable."""
        return self

    def __getattr__(self, name: str) -> Any:
        return forward_read(self._clerk, name)

    async def put_with_ttl_format(
        self, key: bytes, value: bytes, if_version: KeyVersion | None, timeout: float | None
    ) -> KeyVersion:
        done = await self.txn((), (PutHead(key, value, if_version),), timeout=timeout)
        return KeyVersion(done.versions[0])
