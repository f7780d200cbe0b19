"""Copies of a key: values that one node kept while others wrote the key, too
(`shardkv/hinted_handoff/`).

A merge deletes copies, so it has to name what its caller has seen. A program names the copies
themselves. Who asks by HTTP, gRPC or a shell is given one word for all of it, `Siblings.seen`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from shardkv.client.engine.arguments import collection_items
from shardkv.errors import CheckFailed, InvalidArgument, Unavailable, VersionMismatch
from shardkv.limits import TRANSACTION_OPERATIONS_MAX
from shardkv.protocol.hinted_handoff import original_of
from shardkv.protocol.kv import TtlResult
from shardkv.protocol.lists import Listed
from shardkv.transactions import Checked, Done, Written
from shardkv.transactions import Version as At
from shardkv.types import KEEP, Delete, Put, Row, Version
from shardkv.util.text import quoted

if TYPE_CHECKING:
    from shardkv.client.clerk import Clerk

COPIES_MAX: Final = (TRANSACTION_OPERATIONS_MAX - 1) // 2
"""So many are merged in one step: each is checked and deleted."""


class SiblingStore(Protocol):
    """A clerk, or what stands for one."""

    async def get_row(self, key: bytes, /, *, timeout: float | None) -> Row: ...

    async def copies(self, key: bytes, /, *, timeout: float | None) -> Sequence[Listed]: ...

    async def merge(
        self,
        key: bytes,
        /,
        value: bytes | None,
        copies: Iterable[Listed],
        *,
        if_version: int | None,
        timeout: float | None,
    ) -> Version: ...


class Siblings(NamedTuple):
    """A key's own value, and its copies."""

    row: Row
    copies: Sequence[Listed]

    @property
    def seen(self) -> str:
        """A word that is another one as soon as any of them is written, comes or goes."""
        digest = blake2b(b"%d" % self.row.version, digest_size=8)
        for copy in self.copies:
            digest.update(b" %b %d" % (copy.key, copy.version))
        return digest.hexdigest()


class NotAllSeen(VersionMismatch):
    """A key or its copies are no longer what a merge was made from."""

    def __str__(self) -> str:
        return "the key or its siblings have changed since they were read: nothing was merged"


async def siblings(store: SiblingStore, key: bytes, timeout: float | None = None) -> Siblings:
    """What there is of a key now."""
    copies = await store.copies(key, timeout=timeout)
    return Siblings(await store.get_row(key, timeout=timeout), copies)


async def merge_seen(
    store: SiblingStore,
    key: bytes,
    value: bytes | None,
    seen: str | None,
    timeout: float | None = None,
) -> tuple[Version, int]:
    """Merge a key and its copies. Returns its version, and how many copies went.

    What one step cannot delete goes in further ones. There a copy that has changed stays, and so do
    those behind it.

    Args:
        value: None: the key stays as it is.
        seen: What `Siblings.seen` was for the caller; None: whatever is there now.

    Raises:
        NotAllSeen: it is another word by now; nothing was done.
    """
    await store.merge(key, None, (), if_version=None, timeout=timeout)  # only asks for the right
    found = await siblings(store, key, timeout)
    row = found.row
    if seen is not None and seen != found.seen:
        raise NotAllSeen(row.version)
    went = found.copies[:COPIES_MAX]
    try:
        version = await store.merge(key, value, went, if_version=row.version, timeout=timeout)
    except (CheckFailed, VersionMismatch):
        raise NotAllSeen(row.version) from None
    count = len(went)
    with suppress(CheckFailed):
        while went := found.copies[count : count + COPIES_MAX]:
            await store.merge(key, None, went, if_version=None, timeout=timeout)
            count += len(went)
    return row.version if value is None else version, count


async def merge(
    txn: Callable[..., Awaitable[Done]],
    life: Callable[..., Awaitable[TtlResult]],
    key: bytes,
    value: bytes | str | None,
    copies: Iterable[Listed],
    if_version: int | None,
    timeout: float | None,
) -> Version:
    """See `Clerk.merge`.

    Raises:
        InvalidArgument: one of them is no copy of this key. So a right to the key is enough.
    """
    checks: list[Checked] = []
    writes: list[Written] = [] if value is None else [Put(key, value, if_version)]
    for copy in collection_items(copies, "copies", "kv.copies(key)"):
        if not isinstance(copy, Listed) or original_of(copy.key) != key:
            raise InvalidArgument(f"copies must be siblings returned by copies({quoted(key)})")
        checks.append(At(copy.key, copy.version))
        writes.append(Delete(copy.key))
    if not writes:
        return Version(0)
    # KEEP needs feature level 4. Asking first keeps keys without a TTL mergeable below that level.
    if value is not None:
        loop = asyncio.get_running_loop()
        began = loop.time()
        if (await life(key, timeout=timeout)).left_ms is not None:
            writes[0] = Put(key, value, if_version, KEEP)
        if timeout is not None:
            timeout -= loop.time() - began
    stays = [At(key, if_version)] if value is None and if_version is not None else []
    try:
        done = await txn([*checks, *stays], writes, timeout=timeout)
    except CheckFailed as error:
        if error.check < len(checks):
            raise
        raise VersionMismatch(error.version) from None
    return Version(0 if value is None else done.versions[0])


async def with_copies(clerk: "Clerk", prefix: bytes, seconds: float) -> list[bytes]:
    """The keys with this prefix that have copies, in order.

    Copies of a key with a tag begin as it does, and those of any other with a brace.

    Raises:
        Unavailable: not all were looked at in time.
    """
    found: dict[bytes, None] = {}
    try:
        async with asyncio.timeout(seconds):
            for place in (prefix, b"{" + prefix) if prefix else (prefix,):
                async for row in clerk.list(place, timeout=seconds):
                    key = original_of(row.key)
                    if key is not None and key.startswith(prefix):
                        found[key] = None
    except TimeoutError:
        raise Unavailable(
            "timed out scanning for siblings; use a longer prefix or a longer timeout"
        ) from None
    return sorted(found)
