"""Writes that are done only if a lock is still held.

Each is a transaction that checks, in the very entry that decides, that the holder's claim is there
at its version. So a holder that slept, and whose lock has passed on, changes nothing any more.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar, cast

from shardkv.client.recipes.files import Files, PutHead
from shardkv.client.txn.optimistic import Transaction, transact
from shardkv.client.txn.transaction import listed
from shardkv.errors import CheckFailed, LockLost, ShardKVError
from shardkv.transactions import Add, Checked, Done, Version, Written
from shardkv.types import Append, BatchOperation, Delete, Keep, Put
from shardkv.types import Version as Token

if TYPE_CHECKING:
    from shardkv.client.clerk import Clerk

T = TypeVar("T")


class Fenced:
    """What is written through it is done only if the claim of a lock is still there.

    Attributes:
        token: The claim's version: higher than that of everybody who held the lock before.
    """

    def __init__(self, clerk: "Clerk", claim: bytes, token: int) -> None:
        self.claim = claim
        self.token = int(token)
        self._clerk = clerk

    def check(self) -> None:
        """Raises LockLost if the lock is known to be lost. It asks nobody."""

    def lose(self) -> None:
        """It is known to be gone."""

    async def txn(
        self,
        checks: Iterable[Checked],
        writes: Iterable[Written] = (),
        *,
        timeout: float | None = None,
    ) -> Done:
        """As `txn` of the store, of any keys, and only if the lock is still held at that instant.

        Raises:
            LockLost: It is not; nothing was done.
        """
        self.check()
        asked = (Version(self.claim, self.token), *listed(checks, "checks"))
        try:
            return await self._clerk.txn_at(self.claim, asked, listed(writes, "writes"), timeout)
        except CheckFailed as error:
            if error.check == 0:
                self.lose()
                raise LockLost from None
            raise CheckFailed(error.check - 1, error.version) from None

    async def put(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        if_version: int | None = None,
        ttl: float | Keep | None = None,
        timeout: float | None = None,
    ) -> Token:
        """As `put` of the store, only if the lock is still held. Raises LockLost."""
        return await self._one(Put(key, value, if_version, ttl), timeout)

    async def append(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        ttl: float | Keep | None = None,
        timeout: float | None = None,
    ) -> Token:
        """As `append` of the store, only if the lock is still held. Raises LockLost."""
        return await self._one(Append(key, value, None, ttl), timeout)

    async def delete(
        self, key: bytes | str, *, if_version: int | None = None, timeout: float | None = None
    ) -> None:
        """As `delete` of the store, only if the lock is still held. Raises LockLost."""
        await self._one(Delete(key, if_version), timeout)

    async def add(
        self,
        key: bytes | str,
        number: int = 1,
        *,
        ttl: float | Keep | None = None,
        timeout: float | None = None,
    ) -> int:
        """As `add` of the store, only if the lock is still held. Raises LockLost."""
        (total,) = (await self._single(Add(key, number, None, ttl), timeout)).numbers
        assert total is not None, "the result of an addition includes the sum"
        return total

    async def batch(
        self, operations: Iterable[BatchOperation], *, timeout: float | None = None
    ) -> Sequence[Token]:
        """As `batch` of the store, only if the lock is still held. Raises LockLost."""
        done = await self.txn((), operations, timeout=timeout)
        return [Token(version) for version in done.versions]

    async def transact(
        self, function: Callable[[Transaction], Awaitable[T]], *, timeout: float | None = None
    ) -> T:
        """As `transact` of the store; what it writes is done only if the lock is still held."""
        return await transact(self.fenced, function, timeout)

    @property
    def files(self) -> Files:
        """As `files` of the store. A file is written, and seen, only if the lock is still held when
        it is closed. Else that raises LockLost."""
        from shardkv.client.wall_clock import wall_ms

        return Files(self.fenced, wall_ms, self._clerk.rng)

    @property
    def fenced(self) -> "Clerk":
        """The clerk, but that what it writes for transactions and files names the lock."""
        return cast("Clerk", _FencedClerk(self._clerk, self))

    async def _one(self, write: Written, timeout: float | None) -> Token:
        (version,) = (await self._single(write, timeout)).versions
        return Token(version)

    async def _single(self, write: Written, timeout: float | None) -> Done:
        try:
            return await self.txn((), (write,), timeout=timeout)
        except ShardKVError as error:
            error.operation = None  # there is but one
            raise


class _FencedClerk:
    """A clerk for who holds a lock. All that is not here is the clerk's own.

    The chunks of a file are nothing that anybody sees, so they are put as ever. What lets the file
    be seen, w4 of `shardkv/client/recipes/files.py`, names the lock: so do a file that is short,
    and a deletion. A holder that slept, and whose lock has passed on, changes no file any more.
    What it had put is a cleaner's.
    """

    def __init__(self, clerk: "Clerk", held: Fenced) -> None:
        self._clerk = clerk
        self.txn = held.txn
        self.delete = held.delete

    def __getattr__(self, name: str) -> Any:
        return getattr(self._clerk, name)

    async def put_newly(
        self, key: bytes, value: bytes, if_version: Token | None, timeout: float | None
    ) -> Token:
        done = await self.txn((), (PutHead(key, value, if_version),), timeout=timeout)
        return Token(done.versions[0])
