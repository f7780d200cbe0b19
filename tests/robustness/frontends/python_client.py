"""The front ends for the Python client and its typed views."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import shardkv
from shardkv.common.transactions import Add, AtLeast, Range, Value, Version
from shardkv.store.async_store import AsyncStore
from tests.robustness.frontends.replies import (
    Versioned,
    bounds,
    decode,
    encode,
    exported_keys,
    file_bytes,
    file_content,
    sibling_values,
    visible,
    visible_rows,
)
from tests.robustness.model import KEEP, MISMATCH

CATCH_UP_ATTEMPTS: Final = 100
CATCH_UP_SECONDS: Final = 0.2
"""A watch or a cache may lag behind the store for this many intervals of this length."""


@dataclass
class ClientState:
    """What the clients of a run keep from one call to the next.

    Attributes:
        directory: The directory for exported files.
        export_native: Writes the default format of `shardkv export` to a directory.
        locks: The held locks, by name and owner.
        pending: The open uploads, leases, merges, watches and caches, by purpose and key.
    """

    directory: Path
    export_native: Callable[[Any, str, Path, bool], Awaitable[None]]
    exports: int = 0
    last_export: Path | None = None
    locks: dict[tuple[str, str], Any] = field(default_factory=dict)
    pending: dict[tuple[str, str], Any] = field(default_factory=dict)

    async def close(self) -> None:
        while self.locks:
            await self.locks.popitem()[1].release()
        while self.pending:
            (purpose, _), item = self.pending.popitem()
            if purpose == "upload":
                await item.discard()
            elif purpose == "lease":
                await item.close()
            elif purpose != "merge":
                await item.aclose()


class _Mirror:
    """The keys that exist according to the changes that a watch has reported."""

    def __init__(self, watch: Any) -> None:
        self.rows: dict[bytes, bytes] = {}
        self._watch, self._task = watch, asyncio.create_task(self._follow(watch))

    async def _follow(self, watch: Any) -> None:
        async for key, value, _ in watch:
            if value is None:
                self.rows.pop(key, None)
            else:
                self.rows[key] = value

    async def aclose(self) -> None:
        await self._watch.aclose()
        await self._task


class Python:
    """The asyncio client, or a held lock, which offers the same writes."""

    def __init__(self, kv: Any, state: ClientState) -> None:
        self._kv, self._state = kv, state

    async def get(self, key: str, consistency: str = "linearizable") -> Versioned:
        value, version = await self._kv.get_row(encode(key), **_consistency(consistency))
        return Versioned(decode(key, value), version)

    async def get_cached(self, key: str) -> str | None:
        """Read through a cache whose entries never age, so only its watch can invalidate them."""
        if ("cache", "") not in self._state.pending:
            self._state.pending["cache", ""] = await self._kv.cache("", max_age=9000)
        for _ in range(CATCH_UP_ATTEMPTS):
            value = await self._state.pending["cache", ""].get(encode(key))
            if value == await self._kv.get(encode(key)):
                break
            await asyncio.sleep(CATCH_UP_SECONDS)
        return decode(key, value)

    async def watch_prefix(self, prefix: str) -> list[tuple[str, str | None]]:
        if ("watch", prefix) not in self._state.pending:
            self._state.pending["watch", prefix] = _Mirror(
                await self._kv.watch(prefix, existing=True)
            )
        mirror = self._state.pending["watch", prefix]
        for _ in range(CATCH_UP_ATTEMPTS):
            rows = [(row.key, row.value) async for row in self._kv.list(prefix, values=True)]
            if visible_rows(mirror.rows.items()) == visible_rows(rows):
                break
            await asyncio.sleep(CATCH_UP_SECONDS)
        return visible_rows(mirror.rows.items())

    async def get_with_ttl(self, key: str) -> Versioned:
        value, version, remaining = await self._kv.get_with_ttl(encode(key))
        return Versioned([decode(key, value), remaining], version)

    async def put(self, key: str, value: str, ttl: Any, if_version: int | None) -> Versioned:
        version = await self._kv.put(
            encode(key), encode(value), ttl=_ttl(ttl), if_version=if_version
        )
        return Versioned(None, version)

    async def append(self, key: str, value: str, ttl: Any) -> Versioned:
        return Versioned(None, await self._kv.append(encode(key), value, ttl=_ttl(ttl or KEEP)))

    async def modify(self, key: str, value: str) -> None:
        async def attempt(transaction: Any) -> None:
            transaction.put(
                encode(key),
                await transaction.get(encode(key), b"") + encode(value),
                ttl=shardkv.KEEP,
            )

        await self._kv.transact(attempt)

    async def add(self, key: str, number: int, ttl: Any) -> int:
        return await self._kv.add(encode(key), number, ttl=_ttl(ttl or KEEP))

    async def delete(self, key: str, if_version: int | None) -> None:
        await self._kv.delete(encode(key), if_version=if_version)

    async def txn(self, checks: Sequence[Any], writes: Sequence[Any]) -> None:
        kinds = {"version": Version, "value": Value, "at_least": AtLeast}
        checked = [kinds[kind](encode(key), wanted) for kind, key, wanted in checks]
        await self._kv.txn(checked, [_operation(*write) for write in writes])

    async def batch(self, writes: Sequence[Any]) -> None:
        await self._kv.batch([_operation(*write) for write in writes])

    async def once(self, key: str, name: str, op: str, *args: Any) -> None:
        fields = _operation(op, key, *args)._asdict()
        fields.pop("if_version" if op == "append" else "", None)
        await getattr(self._kv, op)(**fields, idempotency_key=name)

    async def at_level(self, key: str, consistency: str, op: str, *args: Any) -> None:
        await getattr(self._kv, op)(**_operation(op, key, *args)._asdict(), consistency=consistency)

    async def renew(self, key: str, version: int) -> bool:
        return not await self._kv.renew({encode(key): version})

    async def lease(self, key: str, value: str, ttl: float) -> int:
        lease = self._state.pending["lease", key] = await self._kv.lease(ttl).__aenter__()
        return await lease.put(encode(key), value)

    async def end_lease(self, key: str) -> bool:
        await self._state.pending.pop(("lease", key)).close()
        return (await self._kv._internals.read_row(encode(key))).value is not None

    async def snapshot(self, *keys: str) -> list[str | None]:
        rows = await self._kv.snapshot([*map(encode, keys)])
        return [decode(key.decode("latin-1"), row.value) for key, row in rows.items()]

    async def get_many(self, *keys: str) -> list[str | None]:
        values = await self._kv.get_many([*map(encode, keys)])
        return [decode(key.decode("latin-1"), value) for key, value in values.items()]

    async def put_many(self, value: str, ttl: Any, *keys: str) -> None:
        await self._kv.put_many(dict.fromkeys(map(encode, keys), value), ttl=_ttl(ttl))

    async def scan(self, prefix: str, reverse: bool, consistency: str) -> list[Any]:
        options = {"reverse": reverse, **_consistency(consistency)}
        rows = self._kv.list(encode(prefix), values=True, **options)
        return visible_rows([(row.key, row.value) async for row in rows])

    async def scan_range(self, start: str, end: str | None, reverse: bool) -> list[Any]:
        rows = self._kv.list(**bounds(start, end), values=True, reverse=reverse)
        return visible_rows([(row.key, row.value) async for row in rows])

    async def scan_in_transaction(self, start: str, end: str | None, reverse: bool) -> list[Any]:
        rows = await self._kv.transact(lambda t: t.list(**bounds(start, end), reverse=reverse))
        return visible_rows([(row.key, row.value) for row in rows])

    async def put_if_empty(self, key: str, value: str) -> None:
        await self._kv.txn([Range(encode(key))], [shardkv.Put(encode(key), encode(value))])

    async def delete_range(self, start: str, end: str | None, dry_run: bool) -> int:
        if dry_run:
            return await self._kv.count(**bounds(start, end))
        return await self._kv.delete_range(**bounds(start, end), all_keys=True)

    async def expire(self, key: str, ttl: float | None) -> bool:
        return await (
            self._kv.persist(encode(key)) if ttl is None else self._kv.expire(encode(key), ttl)
        )

    async def list_keys(self, prefix: str) -> list[str]:
        return visible([row.key async for row in self._kv.list(encode(prefix))])

    async def delete_many(self, *keys: str) -> list[bool]:
        return list((await self._kv.delete_many([*map(encode, keys)])).values())

    async def delete_prefix(self, prefix: str, dry_run: bool) -> int:
        if dry_run:
            return await self._kv.count(encode(prefix))
        return await self._kv.delete_prefix(encode(prefix), all_keys=True)

    async def export(self, prefix: str, format: str, keep_ttl: bool) -> list[str]:
        state = self._state
        state.exports += 1
        path = state.directory / f"{state.exports}.{format}"
        if format == "native":
            await state.export_native(self._kv, prefix, path, keep_ttl)
            path /= "keys.jsonl"
        else:
            await self._kv.export_file(path, encode(prefix), keep_ttl=keep_ttl)
        state.last_export = path
        return exported_keys(path, format)

    async def import_(self, prefix: str) -> None:
        assert self._state.last_export is not None
        await self._kv.import_file(self._state.last_export, prefix)

    async def write_file(self, key: str, content: str, if_version: int | None) -> None:
        async with self._kv.files.open(encode(key), "wb", if_version=if_version) as file:
            await file.write(file_bytes(content))

    async def begin_upload(self, key: str, content: str, if_version: int | None) -> None:
        file = await self._kv.files.open(encode(key), "wb", if_version=if_version)
        self._state.pending["upload", key] = file
        await file.write(file_bytes(content))

    async def end_upload(self, key: str, commit: bool) -> None:
        file = self._state.pending.pop(("upload", key))
        await (file.close() if commit else file.discard())

    async def list_files(self, prefix: str) -> list[str]:
        return visible([info.key async for info in self._kv.files.list(prefix)])

    async def read_file(self, key: str, split_at: int = 0) -> str:
        async with self._kv.files.open(encode(key)) as file:
            file.seek(split_at)
            rest = await file.read()
            file.seek(0)
            return file_content(await file.read(split_at) + rest)

    async def delete_file(self, key: str) -> None:
        await self._kv.files.delete(encode(key))

    async def acquire(self, name: str, owner: str) -> bool:
        try:
            held = await self._kv.lock(encode(name), wait=0, ttl=3600, value=owner).acquire()
        except shardkv.LockTimeout:
            return False
        self._state.locks[name, owner] = held
        return True

    async def release(self, name: str, owner: str) -> None:
        await self._state.locks.pop((name, owner)).release()

    async def revoke(self, name: str, owner: str) -> None:
        await self._kv.delete(self._state.locks[name, owner].claim)

    async def holder(self, name: str) -> str | None:
        holder = await self._kv.holder(encode(name))
        return holder and holder.value.decode()

    async def fenced(self, name: str, owner: str, op: str, *args: Any) -> Any:
        result = await getattr(Python(self._state.locks[name, owner], self._state), op)(*args)
        return result.result if isinstance(result, Versioned) else result

    async def siblings(self, key: str) -> list[str | None]:
        return sibling_values(
            key, [(r.value, r.is_deletion) for r in await self._kv.copies(encode(key))]
        )

    async def merge(self, key: str, value: str | None) -> None:
        await self._kv.merge(encode(key), value, await self._kv.copies(encode(key)))

    async def begin_merge(self, key: str) -> int:
        version = (await self._kv.get_row(encode(key))).version
        self._state.pending["merge", key] = await self._kv.copies(encode(key)), version
        return version

    async def end_merge(self, key: str, value: str) -> None:
        copies, version = self._state.pending.pop(("merge", key))
        await self._kv.merge(encode(key), value, copies, if_version=version)


class View:
    """Typed views, each of which covers the key's prefix up to its last slash."""

    def __init__(self, kv: AsyncStore) -> None:
        self._kv = kv

    def _at(self, key: str, ttl: Any = None) -> tuple[Any, str]:
        prefix, slash, name = key.rpartition("/")
        return self._kv.view(encode(prefix + slash), "bytes", ttl=ttl), _view_key(name)

    async def get(self, key: str) -> str | None:
        view, name = self._at(key)
        return decode(key, await view.get(name))

    async def put(self, key: str, value: str, ttl: Any, if_version: int | None) -> None:
        view, name, options = self._writing(key, ttl)
        if if_version is None:
            await view.put(name, encode(value), **options)
        elif not await view.put_if_absent(name, encode(value), **options):
            raise MISMATCH

    def _writing(self, key: str, ttl: Any) -> tuple[Any, str, dict[str, Any]]:
        """Give a number as the view's default TTL, and anything else as an override of one."""
        if ttl in (None, KEEP):
            return *self._at(key, 777), {"ttl": _ttl(ttl)}
        return *self._at(key, ttl), {}

    async def setdefault(self, key: str, value: str, ttl: Any) -> str | None:
        view, name, options = self._writing(key, ttl)
        return decode(key, await view.setdefault(name, encode(value), **options))

    async def pop(self, key: str) -> str | None:
        view, name = self._at(key)
        return decode(key, await view.pop(name, None))

    async def put_many(self, value: str, ttl: Any, *keys: str) -> None:
        view, _, options = self._writing("", ttl)
        await view.put_many(dict.fromkeys(map(_view_key, keys), encode(value)), **options)

    async def modify(self, key: str, value: str) -> None:
        view, name = self._at(key)
        await view.modify(name, lambda old: old + encode(value), default=b"")

    async def expire(self, key: str, ttl: float | None) -> bool:
        view, name = self._at(key)
        return await (view.persist(name) if ttl is None else view.expire(name, ttl))

    async def delete_many(self, *keys: str) -> list[bool]:
        return list(
            (await self._kv.view("", "bytes").delete_many([*map(_view_key, keys)])).values()
        )

    async def list_keys(self, prefix: str) -> list[str]:
        names = [prefix + name async for name in self._kv.view(prefix, "bytes")]
        return visible(name.encode("utf-8", "surrogateescape") for name in names)


def _view_key(key: str) -> str:
    return encode(key).decode("utf-8", "surrogateescape")


def _ttl(ttl: Any) -> Any:
    return shardkv.KEEP if ttl == KEEP else ttl


def _consistency(level: str) -> dict[str, Any]:
    return {"consistency": level} | ({"max_age": 0} if level in ("stale", "one") else {})


def _operation(op: str, key: str, *args: Any) -> Any:
    match op:
        case "put":
            return shardkv.Put(encode(key), args[0], args[2], _ttl(args[1]))
        case "append":
            return shardkv.Append(encode(key), args[0], None, _ttl(args[1] or KEEP))
        case "add":
            return Add(encode(key), args[0], None, _ttl(args[1] or KEEP))
    return shardkv.Delete(encode(key), *args)
