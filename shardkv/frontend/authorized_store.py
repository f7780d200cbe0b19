"""A store wrapper that enforces the key permissions of a restricted user.

HTTP and typed gRPC use the node's own store, which has full access. Code that serves a restricted
user never gets that store, only an `AuthorizedStore`, which declares the keys and permission for
each method. The wrapper denies by default: a method added to `AsyncStore` or `ClientInternals` is
unavailable until it is declared here.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from functools import wraps
from typing import Any, Concatenate, Literal, overload

from shardkv.access.permissions import (
    ALL,
    DELETE_PREFIX,
    HINTED_WRITE,
    LIST,
    READ,
    WRITE,
    KeyPermissions,
    RequiredPermission,
)
from shardkv.access.rules import denial_error, require_permission
from shardkv.client.engine.arguments import to_bytes
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.indexes.unique import authorized_by
from shardkv.client.internals import ClientInternals, internals_of
from shardkv.client.key_range import KeyRange
from shardkv.client.listing import ListPage
from shardkv.client.range_delete import key_range, prefix_range
from shardkv.client.selection import select
from shardkv.client.usage_reports import HotReport, UsageReport
from shardkv.client.watches import Watch
from shardkv.common.transactions import Range, TxnCheck, TxnResult, TxnWrite
from shardkv.common.types import BatchOperation, KeyVersion, Row
from shardkv.protocol.commands import IdempotencyKey
from shardkv.protocol.files import IdempotencyRecord
from shardkv.protocol.hinted_handoff import HintedWriteResult
from shardkv.protocol.indexes import GUARD, row_head
from shardkv.protocol.kv import TtlResult
from shardkv.protocol.lists import ListEntry
from shardkv.protocol.usage import LIMIT_DEFAULT
from shardkv.recipes.files import FileInfo, FileOpening, FileReader, Files, FileWriter
from shardkv.store.async_store import AsyncStore


def _requires_permission[T, Key: bytes | str, **P](
    need: RequiredPermission,
) -> Callable[
    [Callable[Concatenate[AsyncStore, Key, P], T]],
    Callable[Concatenate["AuthorizedStore", Key, P], T],
]:
    """Wrap a store's method so that it requires permission `need` on its first argument, a key."""

    def guarding(
        method: Callable[Concatenate[AsyncStore, Key, P], T],
    ) -> Callable[Concatenate["AuthorizedStore", Key, P], T]:
        @wraps(method)
        def guarded(self: "AuthorizedStore", key: Key, /, *args: P.args, **kwargs: P.kwargs) -> T:
            self.require(need, key)
            result: T = getattr(self._unrestricted, method.__name__)(key, *args, **kwargs)
            return result

        return guarded

    return guarding


class AuthorizedStore:
    """A store for one request of a restricted user.

    Each method raises `PermissionDenied`, before reading or writing anything, if the user lacks a
    permission for one of its keys.

    Args:
        store: A store with full access.
        permissions: The user's current permissions. Call `reauthorize` after replacing them.
    """

    def __init__(self, store: AsyncStore, permissions: KeyPermissions) -> None:
        self._unrestricted = store
        self.permissions = permissions
        self._ongoing: dict[tuple[RequiredPermission, bytes], None] = {}

    def require(self, need: RequiredPermission, key: bytes | str, *, ongoing: bool = False) -> None:
        """Raise `PermissionDenied` if the user lacks permission `need` on `key`.

        Args:
            ongoing: Whether this is a long-running write, whose permission `reauthorize` must check
                again. Read permissions are always checked again, because any read may wait.
        """
        name = key if type(key) is bytes else to_bytes(key, "key")
        require_permission(self.permissions, need, name)
        if ongoing or need is READ or need is LIST:
            self._ongoing[need, name] = None

    def reauthorize(self) -> None:
        """Raise `PermissionDenied` if the user has lost a permission during an operation."""
        for need, name in self._ongoing:
            require_permission(self.permissions, need, name)

    get_row = _requires_permission(READ)(AsyncStore.get_row)
    get_with_ttl = _requires_permission(READ)(AsyncStore.get_with_ttl)
    delete = _requires_permission(WRITE)(AsyncStore.delete)
    expire = _requires_permission(WRITE)(AsyncStore.expire)
    persist = _requires_permission(WRITE)(AsyncStore.persist)
    copies = _requires_permission(READ)(AsyncStore.copies)
    with_copies = _requires_permission(LIST)(AsyncStore.with_copies)

    async def put(self, key: bytes | str, value: bytes | str, **options: Any) -> KeyVersion:
        self.require(WRITE, key)
        with authorized_by(self._authorize_indexes):
            return await self._unrestricted.put(key, value, **options)

    async def append(self, key: bytes | str, value: bytes | str, **options: Any) -> KeyVersion:
        self.require(WRITE, key)
        with authorized_by(self._authorize_indexes):
            return await self._unrestricted.append(key, value, **options)

    async def merge(self, key: bytes | str, *arguments: Any, **options: Any) -> KeyVersion:
        self.require(HINTED_WRITE, key)  # It accepts only siblings of this key.
        with authorized_by(self._authorize_indexes):
            return await self._unrestricted.merge(key, *arguments, **options)

    async def renew(
        self, keys: Mapping[bytes, KeyVersion], *, timeout: float | None = None
    ) -> Sequence[bytes]:
        self._authorize_all(WRITE, keys)
        return await self._unrestricted.renew(keys, timeout=timeout)

    async def delete_many[Key: bytes | str](
        self, keys: Iterable[Key], **options: Any
    ) -> dict[Key, bool]:
        key_list = list(keys)
        self._authorize_all(WRITE, key_list)
        return await self._unrestricted.delete_many(key_list, **options)

    async def delete_prefix(
        self, prefix: bytes | str, *, all_keys: bool = False, **options: Any
    ) -> int:
        self.require(DELETE_PREFIX, prefix_range(prefix, all_keys).prefix, ongoing=True)
        return await self._unrestricted.delete_prefix(prefix, all_keys=all_keys, **options)

    async def delete_range(
        self, start: bytes | str, end: bytes | str | None, *, all_keys: bool = False, **options: Any
    ) -> int:
        self.require(DELETE_PREFIX, key_range(start, end, all_keys).prefix, ongoing=True)
        return await self._unrestricted.delete_range(start, end, all_keys=all_keys, **options)

    async def snapshot(
        self,
        keys: Iterable[bytes | str] | None = None,
        *,
        prefix: bytes | str = b"",
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        timeout: float | None = None,
    ) -> dict[Any, Row]:
        if keys is None:
            self._authorize_range(prefix, {"start": start, "end": end})
            return await self._unrestricted.snapshot(
                prefix=prefix, start=start, end=end, timeout=timeout
            )
        key_list = list(keys)
        self._authorize_all(READ, key_list)
        return await self._unrestricted.snapshot(key_list, timeout=timeout)

    async def batch(
        self,
        operations: Iterable[BatchOperation],
        *,
        session: ReadSession | None = None,
        idempotency_key: IdempotencyKey | str | bytes | None = None,
        timeout: float | None = None,
    ) -> Sequence[KeyVersion]:
        operation_list = list(operations)
        self._authorize_all(WRITE, [each.key for each in operation_list])
        with authorized_by(self._authorize_indexes):
            return await self._unrestricted.batch(
                operation_list,
                session=session,
                idempotency_key=idempotency_key,
                timeout=timeout,
            )

    async def txn(
        self,
        checks: Iterable[TxnCheck],
        writes: Iterable[TxnWrite] = (),
        *,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> TxnResult:
        all_checks, all_writes = list(checks), list(writes)
        self._authorize_all(READ, [each.key for each in all_checks if not isinstance(each, Range)])
        for check in all_checks:
            if isinstance(check, Range):
                self._authorize_range(check.prefix, {"start": check.start, "end": check.end})
        self._authorize_all(WRITE, [write.key for write in all_writes])
        with authorized_by(self._authorize_indexes):
            return await self._unrestricted.txn(
                all_checks, all_writes, session=session, timeout=timeout
            )

    async def list_page(self, prefix: bytes | str = b"", **options: Any) -> ListPage:
        self._authorize_range(prefix, options)
        return await self._unrestricted.list_page(prefix, **options)

    def list(self, prefix: bytes | str = b"", **options: Any) -> AsyncIterator[ListEntry]:
        self._authorize_range(prefix, options)
        return self._unrestricted.list(prefix, **options)

    async def count(self, prefix: bytes | str = b"", **options: Any) -> int:
        self._authorize_range(prefix, options)
        return await self._unrestricted.count(prefix, **options)

    async def usage(self, prefix: bytes | str = b"", **options: Any) -> UsageReport:
        self.require(LIST, prefix)
        return await self._unrestricted.usage(prefix, **options)

    async def hot(
        self, prefix: bytes | str = b"", *, limit: int = LIMIT_DEFAULT, timeout: float | None = None
    ) -> HotReport:
        if limit:  # Otherwise, the report names no keys.
            self.require(LIST, prefix)
        return await self._unrestricted.hot(prefix, limit=limit, timeout=timeout)

    def watch(
        self, prefix: bytes | str = b"", *, key: bytes | str | None = None, **options: Any
    ) -> Watch:
        if key is None:
            self.require(LIST, prefix)
        else:
            self.require(READ, key)
        return self._unrestricted.watch(prefix, key=key, **options)

    @property
    def _internals(self) -> "AuthorizedInternals":
        return AuthorizedInternals(self)

    @property
    def files(self) -> "AuthorizedFiles":
        return AuthorizedFiles(self, self._unrestricted.files)

    def session(self, token: str | None = None) -> ReadSession:
        """Return a read session. Its token reveals no keys, so it needs no permission."""
        return self._unrestricted.session(token)

    def _authorize_range(self, prefix: bytes | str, options: Mapping[str, Any]) -> None:
        self.require(LIST, select(prefix, options.get("start"), options.get("end")).scope)

    def _authorize_indexes(self, prefix: bytes) -> None:
        """A new unique value is compared with all records, and its error names one of them."""
        self.require(WRITE, row_head(GUARD, prefix))

    def _authorize_all(self, need: RequiredPermission, keys: Iterable[bytes | str]) -> None:
        for key in keys:
            self.require(need, key)


Store = AsyncStore | AuthorizedStore
"""The client that serves a request: the node's own store for full access, otherwise a wrapper."""


def store_internals(store: Store) -> "ClientInternals | AuthorizedInternals":
    """Like `internals_of`, whose result type checkers cannot infer for a union."""
    return store._internals


def store_for_lookup(store: Store, prefix: bytes) -> AsyncStore:
    """Authorize a `Lookup` as a listing of its prefix, and return a store to run only that lookup.

    It reads nothing but the prefix's keys and indexes, which that permission covers.
    """
    if isinstance(store, AuthorizedStore):
        store.require(LIST, prefix)
        return store._unrestricted
    return store


class AuthorizedInternals:
    """The methods of `ClientInternals` that the endpoints may call for a restricted user."""

    def __init__(self, store: AuthorizedStore) -> None:
        self._store = store
        self._unrestricted = internals_of(store._unrestricted)

    def read_row(self, key: bytes, timeout: float | None = None) -> Awaitable[Row]:
        self._store.require(READ, key)
        return self._unrestricted.read_row(key, timeout)

    def get_ttl(self, key: bytes | str, *, timeout: float | None = None) -> Awaitable[TtlResult]:
        self._store.require(READ, key)
        return self._unrestricted.get_ttl(key, timeout=timeout)

    async def write_with_handoff(
        self, key: bytes | str, value: bytes | str | None, *, timeout: float | None = None
    ) -> HintedWriteResult:
        self._store.require(HINTED_WRITE, key)
        with authorized_by(self._store._authorize_indexes):
            return await self._unrestricted.write_with_handoff(key, value, timeout=timeout)

    async def count_deletable(self, keys: KeyRange, timeout: float | None) -> int:
        self._store.require(LIST, keys.prefix)
        return await self._unrestricted.count_deletable(keys, timeout)


class AuthorizedFiles:
    """File access for a restricted user.

    Permissions apply to the file's name. The node reads and writes the chunk keys on the user's
    behalf.
    """

    def __init__(self, store: AuthorizedStore, files: Files) -> None:
        self._store = store
        self._files = files

    @overload
    def open(
        self, key: bytes | str, mode: Literal["rb"] = "rb", *, timeout: float | None = None
    ) -> FileOpening[FileReader]: ...
    @overload
    def open(
        self,
        key: bytes | str,
        mode: Literal["wb"],
        *,
        if_version: int | None = None,
        timeout: float | None = None,
    ) -> FileOpening[FileWriter]: ...
    def open(self, key: bytes | str, mode: Any = "rb", **options: Any) -> FileOpening[Any]:
        self._store.require(READ if mode == "rb" else WRITE, key, ongoing=True)
        opening: FileOpening[Any] = self._files.open(key, mode, **options)
        return FileOpening(lambda: self._open_authorized(opening)) if mode == "rb" else opening

    async def _open_authorized(self, opening: FileOpening[FileReader]) -> FileReader:
        """Open a file for reading, and authorize it by the name in its record.

        A user can write a file head that refers to the chunks of another user's file, so the head
        cannot be trusted. The native protocol does the same
        (`shardkv/group/server/chunk_owners.py`).
        """
        reader = await opening
        if ALL in self._store.permissions.reads:
            return reader
        with ExitStack() as unless_returned:
            unless_returned.callback(reader.drop)
            key = await reader.written_as()
            if key is None and not await reader._is_current():
                # The file was replaced and its record collected. The new head is authorized in
                # turn, and a forged head is still current, so it is denied below.
                return await self._open_authorized(opening)
            if key is None or not self._store.permissions.may_read(key):
                raise denial_error(self._store.permissions.name, "read this file")
            unless_returned.pop_all()
        return reader

    def list(self, prefix: bytes | str = b"", **options: Any) -> AsyncIterator[FileInfo]:
        self._store.require(LIST, prefix)
        return self._files.list(prefix, **options)

    async def recorded_upload(
        self, key: bytes, idempotency_key: IdempotencyKey, timeout: float | None = None
    ) -> IdempotencyRecord | None:
        self._store.require(WRITE, key)
        return await self._files.recorded_upload(key, idempotency_key, timeout)
