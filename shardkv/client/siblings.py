"""Siblings: hinted writes that conflicted with another write (`shardkv/node/hinted_handoff/`).

A merge deletes siblings, so it must identify those that its caller has seen. A Python program
passes the siblings themselves. HTTP, gRPC and CLI callers pass a digest of them, `Siblings.seen`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from hashlib import blake2b
from typing import NamedTuple, Protocol

from shardkv.client.engine.arguments import collection_items
from shardkv.client.engine.inner_forms import reject_file_head
from shardkv.client.stores import KeyStore
from shardkv.common.transactions import TxnCheck, TxnResult, TxnWrite, Version
from shardkv.common.types import KEEP, Delete, KeyVersion, Put, Row
from shardkv.errors import CheckFailed, InvalidArgument, Unavailable, VersionMismatch
from shardkv.protocol.hinted_handoff import original_of
from shardkv.protocol.lists import ListEntry
from shardkv.util.text import quoted


class _RowReader(Protocol):
    def read_row(self, key: bytes, timeout: float | None, /) -> Awaitable[Row]: ...


class SiblingStore(Protocol):
    """The client methods that are needed to read and merge siblings."""

    @property
    def _internals(self) -> _RowReader: ...

    async def copies(self, key: bytes, /, *, timeout: float | None) -> Sequence[ListEntry]: ...

    async def merge(
        self,
        key: bytes,
        /,
        value: bytes | None,
        copies: Iterable[ListEntry],
        *,
        if_version: int | None,
        timeout: float | None,
    ) -> KeyVersion: ...


class Siblings(NamedTuple):
    """A key's own value and its siblings."""

    row: Row
    copies: Sequence[ListEntry]

    @property
    def seen(self) -> str:
        """A digest that changes whenever the key or a sibling is written, created or deleted."""
        digest = blake2b(b"%d" % self.row.version, digest_size=8)
        for sibling in self.copies:
            digest.update(b" %b %d" % (sibling.key, sibling.version))
        return digest.hexdigest()


class SiblingsChanged(VersionMismatch):
    """The key or its siblings changed after the caller of a merge read them."""

    def __str__(self) -> str:
        return "the key or its siblings have changed since they were read: nothing was merged"


async def read_siblings(store: SiblingStore, key: bytes, timeout: float | None = None) -> Siblings:
    """Read a key and its siblings."""
    copies = await store.copies(key, timeout=timeout)
    return Siblings(reject_file_head(key, await store._internals.read_row(key, timeout)), copies)


async def merge_seen(
    store: SiblingStore,
    key: bytes,
    value: bytes | None,
    seen: str | None,
    timeout: float | None = None,
) -> tuple[KeyVersion, int]:
    """Merge a key with its siblings, and return its version and the number of siblings deleted.

    The merge is one transaction, and deletes only siblings that the caller has seen.

    Args:
        value: The merged value, or None to leave the key unchanged.
        seen: The `Siblings.seen` digest that the caller read, or None if it has seen no
            siblings.

    Raises:
        SiblingsChanged: The digest has changed. Nothing was written.
        InvalidArgument: The key has siblings, and `seen` is None. Nothing was written.
    """
    # Only checks the permission.
    await store.merge(key, None, (), if_version=None, timeout=timeout)
    found = await read_siblings(store, key, timeout)
    row = found.row
    if seen is None and found.copies:
        raise InvalidArgument(
            "nothing was merged, because a merge deletes only siblings that you have seen; read "
            "them with `shardkv get KEY --all`, and pass the --seen token that it prints"
        )
    if seen is not None and seen != found.seen:
        raise SiblingsChanged(row.version)
    try:
        version = await store.merge(
            key, value, found.copies, if_version=row.version, timeout=timeout
        )
    except CheckFailed, VersionMismatch:
        raise SiblingsChanged(row.version) from None
    return row.version if value is None else version, len(found.copies)


async def merge(
    txn: Callable[..., Awaitable[TxnResult]],
    key: bytes,
    value: bytes | str | None,
    copies: Iterable[ListEntry],
    if_version: int | None,
    timeout: float | None,
) -> KeyVersion:
    """Implement `AsyncStore.merge`.

    Raises:
        InvalidArgument: An item of `copies` is not a sibling of this key. Because of this check,
            permission for the key is sufficient.
    """
    checks: list[TxnCheck] = []
    writes: list[TxnWrite] = [] if value is None else [Put(key, value, if_version, KEEP)]
    for sibling in collection_items(copies, "copies", "kv.copies(key)"):
        if not isinstance(sibling, ListEntry) or original_of(sibling.key) != key:
            raise InvalidArgument(f"copies must be siblings returned by copies({quoted(key)})")
        checks.append(Version(sibling.key, sibling.version))
        writes.append(Delete(sibling.key))
    if not writes:
        return KeyVersion(0)
    key_check = [Version(key, if_version)] if value is None and if_version is not None else []
    try:
        done = await txn([*checks, *key_check], writes, timeout=timeout)
    except CheckFailed as error:
        if error.check < len(checks):
            raise
        raise VersionMismatch(error.version) from None
    return KeyVersion(0 if value is None else done.versions[0])


async def keys_with_siblings(store: KeyStore, prefix: bytes, seconds: float) -> list[bytes]:
    """Return the sorted keys with this prefix that have siblings.

    Siblings of a key with a hash tag start with that key, and those of any other key start with
    `{`.

    Raises:
        Unavailable: The scan did not finish in time.
    """
    found: dict[bytes, None] = {}
    try:
        async with asyncio.timeout(seconds):
            for start in (prefix, b"{" + prefix) if prefix else (prefix,):
                async for row in store.list(start, timeout=seconds):
                    key = original_of(row.key)
                    if key is not None and key.startswith(prefix):
                        found[key] = None
    except TimeoutError:
        raise Unavailable(
            "timed out scanning for siblings; use a longer prefix or a longer timeout"
        ) from None
    return sorted(found)
