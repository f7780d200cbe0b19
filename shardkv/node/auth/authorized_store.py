"""The store as a user sees it who may not do everything.

HTTP and typed gRPC act through the node's own clerk, which may do everything. So what serves a
limited user never has that clerk, but `AuthorizedClerk`: there each of a clerk's methods stands
with the keys that it touches. One that somebody adds to the clerk is not there until its line is
written.
"""

from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from functools import wraps
from typing import Any, Concatenate, Literal, ParamSpec, TypeVar, overload

from shardkv.access.permissions import (
    ALL,
    KEEP,
    LIST,
    READ,
    WRITE,
    KeyPermissions,
    RequiredPermission,
)
from shardkv.access.rules import denial_message, require_permission
from shardkv.client.clerk import Clerk
from shardkv.client.engine.arguments import octets
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.listing import ListPage
from shardkv.client.recipes.files import FileInfo, FileReader, Files, FileWriter, Opening
from shardkv.client.watches import Watch
from shardkv.protocol.commands import IdempotencyKey
from shardkv.protocol.files import IdempotencyRecord
from shardkv.protocol.lists import Listed
from shardkv.transactions import Checked, Done, Written
from shardkv.types import BatchOperation, Row, Version

Key = TypeVar("Key", bound=bytes | str)
P = ParamSpec("P")
T = TypeVar("T")


def _of_key(
    need: RequiredPermission,
) -> Callable[
    [Callable[Concatenate[Clerk, Key, P], T]], Callable[Concatenate["AuthorizedClerk", Key, P], T]
]:
    """Makes a clerk's method, whose first argument is a key, one that needs a right to that."""

    def guarding(
        method: Callable[Concatenate[Clerk, Key, P], T],
    ) -> Callable[Concatenate["AuthorizedClerk", Key, P], T]:
        @wraps(method)
        def guarded(self: "AuthorizedClerk", key: Key, /, *args: P.args, **kwargs: P.kwargs) -> T:
            self.expect(need, key)
            answer: T = getattr(self.clerk, method.__name__)(key, *args, **kwargs)
            return answer

        return guarded

    return guarding


class AuthorizedClerk:
    """A clerk for one request of a limited user.

    Each method raises NotAllowed before anything is looked at or done, if the user lacks a right to
    one of its keys.

    Args:
        clerk: May do everything.
        reach: What the user may do now. Whoever hands in a newer one calls `still`.
    """

    def __init__(self, clerk: Clerk, reach: KeyPermissions) -> None:
        self.clerk = clerk
        self.reach = reach
        self._lasting: dict[tuple[RequiredPermission, bytes], None] = {}

    def expect(self, need: RequiredPermission, key: bytes | str, *, lasting: bool = False) -> None:
        """Raise NotAllowed if the user lacks a right.

        Args:
            lasting: The write goes on for a while, so the right will be asked for again. That to
                read always is: any read may wait.
        """
        name = key if type(key) is bytes else octets(key, "key")
        require_permission(self.reach, need, name)
        if lasting or need is READ or need is LIST:
            self._lasting[need, name] = None

    def still(self) -> None:
        """Raise NotAllowed if the user may no longer do what goes on."""
        for need, name in self._lasting:
            require_permission(self.reach, need, name)

    get_row = _of_key(READ)(Clerk.get_row)
    get_with_ttl = _of_key(READ)(Clerk.get_with_ttl)
    get_living = get_with_ttl
    life = _of_key(READ)(Clerk.life)
    row_of = _of_key(READ)(Clerk.row_of)
    put = _of_key(WRITE)(Clerk.put)
    append = _of_key(WRITE)(Clerk.append)
    delete = _of_key(WRITE)(Clerk.delete)
    expire = _of_key(WRITE)(Clerk.expire)
    persist = _of_key(WRITE)(Clerk.persist)
    write_or_keep = _of_key(KEEP)(Clerk.write_or_keep)
    copies = _of_key(READ)(Clerk.copies)
    with_copies = _of_key(LIST)(Clerk.with_copies)
    merge = _of_key(KEEP)(Clerk.merge)  # it takes no copies but the key's own

    async def renew(
        self, keys: Mapping[bytes, Version], *, timeout: float | None = None
    ) -> Sequence[bytes]:
        self._authorize_all(WRITE, keys)
        return await self.clerk.renew(keys, timeout=timeout)

    async def snapshot(
        self, keys: Iterable[Key], *, timeout: float | None = None
    ) -> dict[Key, Row]:
        names = list(keys)
        self._authorize_all(READ, names)
        return await self.clerk.snapshot(names, timeout=timeout)

    async def batch(
        self,
        operations: Iterable[BatchOperation],
        *,
        session: ReadSession | None = None,
        idempotency_key: IdempotencyKey | str | bytes | None = None,
        once: IdempotencyKey | str | bytes | None = None,
        timeout: float | None = None,
    ) -> Sequence[Version]:
        asked = list(operations)
        self._authorize_all(WRITE, [each.key for each in asked])
        return await self.clerk.batch(
            asked, session=session, idempotency_key=idempotency_key, once=once, timeout=timeout
        )

    async def txn(
        self,
        checks: Iterable[Checked],
        writes: Iterable[Written] = (),
        *,
        session: ReadSession | None = None,
        timeout: float | None = None,
    ) -> Done:
        asked, wanted = list(checks), list(writes)
        self._authorize_all(READ, [check.key for check in asked])
        self._authorize_all(WRITE, [write.key for write in wanted])
        return await self.clerk.txn(asked, wanted, session=session, timeout=timeout)

    async def list_page(self, prefix: bytes | str = b"", **how: Any) -> ListPage:
        self.expect(LIST, prefix)
        return await self.clerk.list_page(prefix, **how)

    def list(self, prefix: bytes | str = b"", **how: Any) -> AsyncIterator[Listed]:
        self.expect(LIST, prefix)
        return self.clerk.list(prefix, **how)

    def watch(
        self, prefix: bytes | str = b"", *, key: bytes | str | None = None, **how: Any
    ) -> Watch:
        if key is None:
            self.expect(LIST, prefix)
        else:
            self.expect(READ, key)
        return self.clerk.watch(prefix, key=key, **how)

    @property
    def files(self) -> "AuthorizedFiles":
        return AuthorizedFiles(self, self.clerk.files)

    def session(self, token: str | None = None) -> ReadSession:
        """It needs no right of its own: its token says which versions were seen, and of no key."""
        return self.clerk.session(token)

    def _authorize_all(self, need: RequiredPermission, keys: Iterable[bytes | str]) -> None:
        for key in keys:
            self.expect(need, key)


Store = Clerk | AuthorizedClerk
"""What serves a request: the node's own clerk for who may do everything, else a guarded one."""


class AuthorizedFiles:
    """The files that a user may read and write. Their chunks have keys of their own, which the node
    reads and writes for the user."""

    def __init__(self, store: AuthorizedClerk, files: Files) -> None:
        self._store, self._files = store, files

    @overload
    def open(
        self, key: bytes | str, mode: Literal["rb"] = "rb", *, timeout: float | None = None
    ) -> Opening[FileReader]: ...
    @overload
    def open(
        self,
        key: bytes | str,
        mode: Literal["wb"],
        *,
        if_version: int | None = None,
        timeout: float | None = None,
    ) -> Opening[FileWriter]: ...
    def open(self, key: bytes | str, mode: Any = "rb", **how: Any) -> Opening[Any]:
        self._store.expect(READ if mode == "rb" else WRITE, key, lasting=True)
        opening: Opening[Any] = self._files.open(key, mode, **how)
        return Opening(lambda: self._readable(opening)) if mode == "rb" else opening

    async def _readable(self, opening: Opening[FileReader]) -> FileReader:
        """A user can put a head that names the chunks of another's file. So their record decides,
        as in our own protocol (`shardkv/server/chunk_owners.py`)."""
        reader = await opening  # it reads no chunk yet, so there is nothing to close
        if ALL not in self._store.reach.reads:
            key = await reader.written_as()
            if key is None or not self._store.reach.may_read(key):
                raise denial_message(self._store.reach.name, "read this file")
        return reader

    def list(self, prefix: bytes | str = b"", **how: Any) -> AsyncIterator[FileInfo]:
        self._store.expect(LIST, prefix)
        return self._files.list(prefix, **how)

    async def noted(
        self, key: bytes, once: IdempotencyKey, timeout: float | None = None
    ) -> IdempotencyRecord | None:
        self._store.expect(WRITE, key)
        return await self._files.noted(key, once, timeout)
