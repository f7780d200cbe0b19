"""Fencing for the writes of commands that run under `shardkv lock`.

`shardkv lock` exports its claim in SHARDKV_LOCK as the fencing token (the claim's version), a colon
and the claim's key. Scripts therefore need no extra option, and a step that runs after the lock was
lost writes nothing. A key that contains a NUL byte is escaped, and `/escaped` is added before the
colon.
"""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Self, cast

from shardkv.client.engine.group_calls import gather_all
from shardkv.client.internals import internals_of
from shardkv.client.key_range import KeyRange
from shardkv.client.range_delete import key_range, prefix_range
from shardkv.client.recipes.fenced import Fenced, forward_read
from shardkv.client.recipes.files import PutHead
from shardkv.client.siblings import merge
from shardkv.errors import CheckFailed, InvalidArgument, ShardKVError, Unavailable, VersionMismatch
from shardkv.limits import KEY_BYTES_MAX
from shardkv.protocol.files import is_head
from shardkv.protocol.hinted_handoff import HintedWriteResult
from shardkv.protocol.lists import ListEntry
from shardkv.transactions import Range, TxnCheck, TxnResult, TxnWrite, Version
from shardkv.types import Append, BatchOperation, Delete, Keep, KeyVersion
from shardkv.util.text import quoted, shown, unescaped

if TYPE_CHECKING:
    from shardkv.client.clerk import Clerk
    from shardkv.client.recipes.files import Files
    from shardkv.client.recipes.leases import Lease


ESCAPED: Final = "/escaped"
Progress = Callable[[int], object]


def lock_variable_value(claim: bytes, token: int) -> str:
    """Return the value of SHARDKV_LOCK for a claim."""
    return f"{token}{ESCAPED if 0 in claim else ''}:{for_environment(claim)}"


def for_environment(key: bytes) -> str:
    """Encode a key for the environment, escaping it like `shardkv list` if it contains NUL."""
    return shown(key, KEY_BYTES_MAX) if 0 in key else os.fsdecode(key)


def fenced_clerk(clerk: "Clerk", text: str) -> "FencedClerk":
    """Wrap a clerk so that its writes are fenced by a lock.

    Args:
        text: The value of SHARDKV_LOCK.

    Raises:
        InvalidArgument: SHARDKV_LOCK is malformed.
    """
    start, colon, claim = text.partition(":")
    token = start.removesuffix(ESCAPED)
    if not colon or not (token.isascii() and token.isdigit()) or not claim:
        raise InvalidArgument(
            f"invalid SHARDKV_LOCK value {quoted(text)}: only `shardkv lock` should set this "
            "variable"
        )
    key = os.fsencode(claim) if token == start else unescaped(claim)
    return FencedClerk(clerk, Fenced(clerk, key, int(token)))


class FencedClerk:
    """A clerk whose writes are applied only while a lock is held.

    Reads are passed to the plain clerk. A write that is not defined here does not exist.
    """

    def __init__(self, clerk: "Clerk", fenced: Fenced) -> None:
        self._clerk = clerk
        self._fenced = fenced

    @property
    def _internals(self) -> Self:
        """This proxy, so that internal writes are also fenced or unavailable."""
        return self

    def __getattr__(self, name: str) -> Any:
        return forward_read(self._clerk, name)

    async def wait_for_replicas(
        self, keys: Iterable[bytes | str | Range], *, timeout: float | None = None
    ) -> int:
        """Also wait for the lock's shard, which records that a fenced write has committed."""
        return await self._clerk.wait_for_replicas([*keys, self._fenced.claim], timeout=timeout)

    async def put(
        self,
        key: bytes,
        value: bytes,
        *,
        ttl: float | Keep | None = None,
        if_version: int | None = None,
        idempotency_key: bytes | None = None,
        timeout: float | None = None,
    ) -> KeyVersion:
        _reject_idempotency_key(idempotency_key)
        return await self._fenced.put(key, value, ttl=ttl, if_version=if_version, timeout=timeout)

    async def _put_each(self, rows: Iterable[tuple[bytes, bytes, Any]]) -> Sequence[KeyVersion]:
        return await gather_all(self.put(key, value, ttl=ttl) for key, value, ttl in rows)

    async def append(
        self,
        key: bytes,
        value: bytes,
        *,
        ttl: float | Keep | None = None,
        idempotency_key: bytes | None = None,
    ) -> KeyVersion:
        _reject_idempotency_key(idempotency_key)
        return await self._fenced.append(key, value, ttl=ttl)

    async def delete(
        self,
        key: bytes,
        *,
        if_version: int | None = None,
        idempotency_key: bytes | None = None,
        timeout: float | None = None,
    ) -> None:
        _reject_idempotency_key(idempotency_key)
        await self._fenced.delete(key, if_version=if_version, timeout=timeout)

    async def delete_many(self, keys: Iterable[bytes]) -> dict[bytes, bool]:
        """Delete the keys one at a time, and return whether each one existed."""
        existed = dict.fromkeys(keys, False)
        for key in existed:
            try:
                await self._fenced.txn([Version(key)], [Delete(key)])
            except CheckFailed:
                continue
            except ShardKVError as error:
                error.deleted = sum(existed.values())
                raise
            existed[key] = True
        return existed

    async def delete_prefix(
        self, prefix: bytes, *, all_keys: bool, progress: Progress, timeout: float | None
    ) -> int:
        return await self._delete_listed(prefix_range(prefix, all_keys), progress, timeout)

    async def delete_range(
        self,
        start: bytes,
        end: bytes | None,
        *,
        all_keys: bool,
        progress: Progress,
        timeout: float | None,
    ) -> int:
        return await self._delete_listed(key_range(start, end, all_keys), progress, timeout)

    async def _delete_listed(
        self, keys: KeyRange, progress: Progress, timeout: float | None
    ) -> int:
        """Delete listed keys in transactions, because the servers' range delete has no fence."""
        deleted = 0

        async def delete(rows: Sequence[ListEntry]) -> None:
            nonlocal deleted
            await self._fenced.txn((), [Delete(row.key) for row in rows], timeout=timeout)
            deleted += len(rows)
            progress(deleted)

        await internals_of(self._clerk).delete_listed(self._clerk, keys, delete, timeout)
        return deleted

    async def write_with_handoff(self, key: bytes, value: bytes | None) -> HintedWriteResult:
        """Write without hinted handoff, because only a quorum can confirm that the lock is held."""
        if value is not None:
            return HintedWriteResult(await self.put(key, value))
        await self.delete(key)
        return HintedWriteResult(KeyVersion(0))

    async def merge(self, *arguments: Any, **named: Any) -> KeyVersion:
        return await merge(self._fenced.txn, *arguments, **named)

    async def batch(
        self,
        operations: Iterable[BatchOperation],
        *,
        idempotency_key: bytes | None = None,
    ) -> Sequence[KeyVersion]:
        _reject_idempotency_key(idempotency_key)
        return await self._fenced.batch(operations)

    async def expire(self, key: bytes, ttl: float) -> bool:
        """Set the TTL by rewriting the key, because a plain TTL update cannot be fenced.

        Unlike `Clerk.expire`, this changes the key's version.
        """
        return await self._rewrite_with_ttl(key, ttl)

    async def persist(self, key: bytes) -> bool:
        """Remove the TTL by rewriting the key, like `expire`."""
        return await self._rewrite_with_ttl(key, None)

    async def _rewrite_with_ttl(self, key: bytes, ttl: float | None) -> bool:
        for _ in internals_of(self._clerk).retry_policy(None).attempts():
            value, version = await internals_of(self._clerk).read_row(key)
            if value is None:
                return False
            # An empty append does not resend the value, but the head of a file rejects appends.
            write = (
                PutHead(key, value, version, ttl)
                if is_head(value)
                else Append(key, b"", version, ttl)
            )
            try:
                await self._fenced.txn((), [write])
            except VersionMismatch:
                continue  # Another client wrote the key first.
            return True
        raise Unavailable("timed out changing the TTL because the key kept being overwritten")

    def lease(self, ttl: float) -> "Lease":
        from shardkv.client.recipes.leases import Lease, lease_seconds

        return Lease(cast("Clerk", self), lease_seconds(ttl))

    async def renew_ttls(
        self, keys: Mapping[bytes, KeyVersion], timeout: float | None
    ) -> Sequence[bytes]:
        """Renew a lease's keys without a fence. Only the versions that the lease wrote match."""
        return await internals_of(self._clerk).renew_ttls(keys, timeout)

    @property
    def files(self) -> "Files":
        return self._fenced.files

    async def txn(self, checks: Iterable[TxnCheck], writes: Iterable[TxnWrite] = ()) -> TxnResult:
        return await self._fenced.txn(checks, writes)


def _reject_idempotency_key(idempotency_key: bytes | None) -> None:
    if idempotency_key is not None:
        raise InvalidArgument(
            "--idempotency-key (--request-id) cannot be used under `shardkv lock`"
        )
