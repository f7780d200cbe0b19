"""Makes a call through one of the product's interfaces, and translates the reply for the model.

Each class has a method for each of the model's operations that its interface offers. A method
returns the result, wrapped in `Versioned` if the reply has a version, or raises `model.Error`.
"""

import csv
import json
import re
import warnings
from base64 import b64decode
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import quote

import redis

import shardkv
from labrpc.grpc import kv_pb2 as pb
from shardkv.client.clerk import Clerk
from shardkv.transactions import Version
from tests.robustness.model import ENCODED, KEEP, MISMATCH, Error
from tests.robustness.redis_model import RESERVED
from tests.robustness.steps import BYSTANDERS, UNKNOWN

_INTERNAL: Final = re.compile(r".*\{.*/(copy|lock)/[0-9a-f]{16,}|\0\xff.*", re.DOTALL)
_REDIS_ERRORS: Final = {"NOPERM": "not-allowed", "WRONGTYPE": "WRONGTYPE", "ERR": "ERR"}


class Versioned(NamedTuple):
    result: Any
    version: int


def encode(text: str) -> bytes:
    return text.encode("latin-1")


def decode(key: str, data: bytes | None) -> str | None:
    if data is None:
        return None
    is_collection = data.startswith(b"\xc1redis1") and not key.endswith(tuple(BYSTANDERS))
    return ENCODED if is_collection else data.decode("latin-1")


def visible(keys: Iterable[bytes]) -> list[str]:
    """Return the listed keys without the segments, siblings and lock claims among them."""
    names = [key.decode("latin-1") for key in keys]
    return sorted(
        name
        for name in names
        if name in BYSTANDERS or not (RESERVED.fullmatch(name) or _INTERNAL.fullmatch(name))
    )


def file_bytes(content: str) -> bytes:
    """Expand a content such as `v7*100` to its bytes: that line, repeated 100 times."""
    return encode(content + "\n") * int(content.partition("*")[2])


def file_content(data: bytes) -> str:
    content = data.partition(b"\n")[0].decode("latin-1")
    is_whole = re.fullmatch(r"\w+\*\d+", content) and file_bytes(content) == data
    return content if is_whole else f"{len(data)} other bytes"


def exported_keys(path: Path, format: str) -> list[str]:
    """Return the keys in an exported file, read without the product's code."""
    text = path.read_text("utf-8-sig")
    if format == "json":
        return visible(map(encode, json.loads(text)))
    if format == "csv":
        cells = [row["key"] for row in csv.DictReader(text.splitlines(True))]
        return visible(b64decode(c[7:]) if c.startswith("base64:") else encode(c) for c in cells)
    records = map(json.loads, text.splitlines())
    return visible(
        {_json_bytes(each, "key") or _json_bytes(each, "file") for each in records} - {b""}
    )


def _json_bytes(fields: dict[str, Any], name: str) -> bytes:
    return fields[name].encode() if name in fields else b64decode(fields.get(f"{name}_base64", ""))


def _ttl(ttl: Any) -> Any:
    return shardkv.KEEP if ttl == KEEP else ttl


class Files:
    """The exported files of a run.

    Args:
        export_native: Writes the default format of `shardkv export` to a directory.
    """

    def __init__(
        self, directory: Path, export_native: Callable[[str, Path, bool], Awaitable[None]]
    ) -> None:
        self.directory, self.export_native = directory, export_native
        self.count = 0
        self.last: Path | None = None


class Python:
    """The asyncio client."""

    def __init__(self, kv: Clerk, files: Files, held: dict[tuple[str, str], Any]) -> None:
        self._kv, self._files, self._held = kv, files, held

    async def get(self, key: str) -> Versioned:
        value, version = await self._kv.get_row(key)
        return Versioned(decode(key, value), version)

    async def get_with_ttl(self, key: str) -> Versioned:
        value, version, remaining = await self._kv.get_with_ttl(key)
        return Versioned([decode(key, value), remaining], version)

    async def put(self, key: str, value: str, ttl: Any, if_version: int | None) -> Versioned:
        version = await self._kv.put(key, encode(value), ttl=_ttl(ttl), if_version=if_version)
        return Versioned(None, version)

    async def append(self, key: str, value: str, ttl: Any) -> Versioned:
        return Versioned(None, await self._kv.append(key, value, ttl=_ttl(ttl)))

    async def modify(self, key: str, value: str) -> None:
        async def attempt(transaction: Any) -> None:
            transaction.put(key, await transaction.get(key, b"") + encode(value), ttl=shardkv.KEEP)

        await self._kv.transact(attempt)

    async def add(self, key: str, number: int, ttl: Any) -> int:
        return await self._kv.add(key, number, ttl=_ttl(ttl))

    async def delete(self, key: str, if_version: int | None) -> None:
        await self._kv.delete(key, if_version=if_version)

    async def txn(
        self, checked: str, version: int, key: str, value: str, ttl: Any, old: str
    ) -> None:
        writes = [shardkv.Put(key, value, ttl=_ttl(ttl)), shardkv.Delete(old)]
        await self._kv.txn([Version(checked, version)], writes)

    async def expire(self, key: str, ttl: float | None) -> bool:
        return await (self._kv.persist(key) if ttl is None else self._kv.expire(key, ttl))

    async def list_keys(self, prefix: str) -> list[str]:
        return visible([row.key async for row in self._kv.list(prefix)])

    async def delete_many(self, *keys: str) -> list[bool]:
        return list((await self._kv.delete_many(keys)).values())

    async def delete_prefix(self, prefix: str, dry_run: bool) -> int:
        return await (self._kv.count(prefix) if dry_run else self._kv.delete_prefix(prefix))

    async def export(self, prefix: str, format: str, keep_ttl: bool) -> list[str]:
        files = self._files
        files.count += 1
        path = files.directory / f"{files.count}.{format}"
        if format == "native":
            await files.export_native(prefix, path, keep_ttl)
            path /= "keys.jsonl"
        else:
            with warnings.catch_warnings(action="ignore", category=UserWarning):
                await self._kv.export_file(path, prefix, keep_ttl=keep_ttl)
        files.last = path
        return exported_keys(path, format)

    async def import_(self, prefix: str) -> None:
        assert self._files.last is not None
        with warnings.catch_warnings(action="ignore", category=UserWarning):
            await self._kv.import_file(self._files.last, prefix)

    async def write_file(self, key: str, content: str) -> None:
        async with self._kv.files.open(key, "wb") as file:
            await file.write(file_bytes(content))

    async def read_file(self, key: str) -> str:
        async with self._kv.files.open(key) as file:
            return file_content(await file.read())

    async def delete_file(self, key: str) -> None:
        await self._kv.files.delete(key)

    async def acquire(self, name: str, owner: str) -> bool:
        try:
            self._held[name, owner] = await self._kv.lock(name, wait=0, ttl=3600).acquire()
        except shardkv.LockTimeout:
            return False
        return True

    async def release(self, name: str, owner: str) -> None:
        await self._held.pop((name, owner)).release()

    async def fenced_put(self, name: str, owner: str, value: str) -> None:
        await self._held[name, owner].put(name, value)

    async def siblings(self, key: str) -> list[str | None]:
        return sorted(decode(key, row.value) for row in await self._kv.copies(key))

    async def merge(self, key: str, value: str) -> Versioned:
        return Versioned(None, await self._kv.merge(key, value, await self._kv.copies(key)))


class View:
    """Typed views, each of which covers the key's prefix up to its last slash."""

    def __init__(self, kv: Clerk) -> None:
        self._kv = kv

    def _at(self, key: str) -> tuple[Any, str]:
        prefix, slash, name = key.rpartition("/")
        return self._kv.view(prefix + slash, "bytes"), name

    async def get(self, key: str) -> str | None:
        view, name = self._at(key)
        return decode(key, await view.get(name))

    async def put(self, key: str, value: str, ttl: Any, if_version: int | None) -> None:
        view, name = self._at(key)
        if if_version is None:
            await view.put(name, encode(value), ttl=_ttl(ttl))
        elif not await view.put_if_absent(name, encode(value), ttl=_ttl(ttl)):
            raise MISMATCH

    async def modify(self, key: str, value: str) -> None:
        view, name = self._at(key)
        await view.modify(name, lambda old: old + encode(value), default=b"")

    async def expire(self, key: str, ttl: float | None) -> bool:
        view, name = self._at(key)
        return await (view.persist(name) if ttl is None else view.expire(name, ttl))

    async def delete_many(self, *keys: str) -> list[bool]:
        return list((await self._kv.view("", "bytes").delete_many(keys)).values())

    async def list_keys(self, prefix: str) -> list[str]:
        names = [prefix + name async for name in self._kv.view(prefix, "bytes")]
        return visible(name.encode("utf-8", "surrogateescape") for name in names)


class Http:
    """The HTTP API.

    Args:
        ask: Sends a method, target, body and headers, and returns an object with the response's
            `status`, `headers` and `body`.
    """

    def __init__(self, ask: Callable[[str, str, bytes, dict[str, str]], Awaitable[Any]]) -> None:
        self._ask = ask

    async def _send(self, request: str, key: str = "", body: Any = b"", **headers: Any) -> Any:
        """Send a request such as `GET /kv/{}?ttl=true`, with bytes or JSON as its body."""
        method, target = request.replace("{}", quote(key, safe="")).split()
        named = {name.replace("_", "-"): str(v) for name, v in headers.items() if v is not None}
        if body:
            is_raw = isinstance(body, bytes)
            named["content-type"] = "application/octet-stream" if is_raw else "application/json"
            body = body if is_raw else json.dumps(body).encode()
        response = await self._ask(method, target, body, named)
        if response.status >= 400:
            raise Error(json.loads(response.body)["type"].removeprefix("/problems/"))
        return response

    async def _json(self, *args: Any, **headers: Any) -> Any:
        return json.loads((await self._send(*args, **headers)).body)

    async def _found(self, *args: Any, **headers: Any) -> Any:
        """Return the response, or None if the key does not exist."""
        try:
            return await self._send(*args, **headers)
        except Error as error:
            if error.name != "key-not-found":
                raise
            return None

    async def _read(self, request: str, key: str) -> Versioned:
        response = await self._found(request, key, accept="application/octet-stream")
        if response is None:
            return Versioned([None, None], 0)
        ttl = response.headers.get("shardkv-ttl")
        result = [decode(key, response.body), ttl and float(ttl)]
        return Versioned(result, int(response.headers["etag"].strip('"')))

    async def get(self, key: str) -> Versioned:
        (value, _), version = await self._read("GET /kv/{}", key)
        return Versioned(value, version)

    async def get_with_ttl(self, key: str) -> Versioned:
        return await self._read("GET /kv/{}?ttl=true", key)

    async def put(self, key: str, value: str, ttl: Any, if_version: int | None) -> Versioned:
        headers = _condition(if_version)
        reply = await self._json("PUT /kv/{}", key, {"value": value}, shardkv_ttl=ttl, **headers)
        return Versioned(None, reply["version"])

    async def append(self, key: str, value: str, ttl: Any) -> None:
        await self._send("POST /append/{}", key, encode(value), shardkv_ttl=ttl)

    async def add(self, key: str, number: int, ttl: Any) -> Versioned:
        reply = await self._json("POST /add", "", {"key": key, "number": number, **_field(ttl)})
        return Versioned(reply["number"], reply["version"])

    async def delete(self, key: str, if_version: int | None) -> None:
        await self._send("DELETE /kv/{}", key, **_condition(if_version))

    async def txn(
        self, checked: str, version: int, key: str, value: str, ttl: Any, old: str
    ) -> None:
        put = {"op": "put", "key": key, "value": value, **_field(ttl)}
        checks, writes = [{"key": checked, "version": version}], [put, {"op": "delete", "key": old}]
        await self._send("POST /txn", "", {"if": checks, "then": writes})

    async def expire(self, key: str, ttl: float | None) -> bool:
        request = "DELETE /ttl/{}" if ttl is None else "PUT /ttl/{}"
        return await self._found(request, key, _field(ttl) or b"") is not None

    async def list_keys(self, prefix: str) -> list[str]:
        keys: list[bytes] = []
        page = await self._json("GET /kv?limit=7&prefix={}", prefix)
        while True:
            keys += [_json_bytes(row, "key") for row in page["keys"]]
            if not page.get("token"):
                return visible(keys)
            page = await self._json(f"GET /kv?prefix={{}}&token={quote(page['token'])}", prefix)

    async def delete_many(self, *keys: str) -> list[bool]:
        reply = await self._json("POST /delete", "", {"keys": keys})
        return [row["existed"] for row in reply["keys"]]

    async def delete_prefix(self, prefix: str, dry_run: bool) -> int:
        reply = await self._json(f"DELETE /kv?prefix={{}}&dry_run={str(dry_run).lower()}", prefix)
        return reply["would_delete" if dry_run else "deleted"]

    async def misplace_option(self, request: str, key: str, place: str) -> None:
        name, value = ("dry_run", True) if "prefix" in request else ("if_version", 1)
        if place == "body":
            await self._send(request, key, {name: value})
        else:
            await self._send(request, key, **{name: json.dumps(value)})

    async def write_file(self, key: str, content: str) -> Versioned:
        return Versioned(
            None, (await self._json("PUT /files/{}", key, file_bytes(content)))["version"]
        )

    async def read_file(self, key: str) -> str:
        return file_content((await self._send("GET /files/{}", key)).body)

    async def delete_file(self, key: str) -> None:
        await self._send("DELETE /files/{}", key)

    async def siblings(self, key: str) -> list[str]:
        return sorted(row["value"] for row in (await self._json("GET /copies/{}", key))["copies"])

    async def merge(self, key: str, value: str) -> Versioned:
        seen = (await self._json("GET /copies/{}", key))["seen"]
        reply = await self._json(f"PUT /copies/{{}}?seen={seen}", key, {"value": value})
        return Versioned(None, reply["version"])


def _condition(if_version: int | None) -> dict[str, str]:
    if if_version is None:
        return {}
    return {"if_match": f'"{if_version}"'} if if_version else {"if_none_match": "*"}


def _field(ttl: Any) -> dict[str, Any]:
    return {} if ttl is None else {"ttl": ttl}


class Grpc:
    """The typed gRPC API.

    Args:
        call: Calls a method with a request, or with an iterator of them. It returns the reply, or a
            list of them if the method streams its replies.
    """

    def __init__(self, call: Callable[[str, Any], Awaitable[Any]]) -> None:
        self._call = call

    async def _ask(
        self, method: str, key: str | None = None, ttl: Any = None, **fields: Any
    ) -> Any:
        fields |= {} if key is None else {"key": encode(key)}
        return await self._call(method, getattr(pb, f"{method}Request")(**fields, **_pb_ttl(ttl)))

    async def get(self, key: str) -> Versioned:
        reply = await self._ask("Get", key)
        return Versioned(decode(key, reply.value) if reply.found else None, reply.version)

    async def get_with_ttl(self, key: str) -> Versioned:
        reply = await self._ask("Get", key, with_ttl=True)
        ttl = reply.ttl_seconds if reply.HasField("ttl_seconds") else None
        return Versioned([decode(key, reply.value) if reply.found else None, ttl], reply.version)

    async def put(self, key: str, value: str, ttl: Any, if_version: int | None) -> Versioned:
        reply = await self._ask("Put", key, ttl, value=encode(value), if_version=if_version)
        return Versioned(None, reply.version)

    async def append(self, key: str, value: str, ttl: Any) -> Versioned:
        return Versioned(None, (await self._ask("Append", key, ttl, value=encode(value))).version)

    async def add(self, key: str, number: int, ttl: Any) -> Versioned:
        reply = await self._ask("Add", key, ttl, number=number)
        return Versioned(reply.number, reply.version)

    async def delete(self, key: str, if_version: int | None) -> None:
        await self._ask("Delete", key, if_version=if_version)

    async def txn(
        self, checked: str, version: int, key: str, value: str, ttl: Any, old: str
    ) -> None:
        writes = [
            pb.BatchOperation(key=encode(key), put=encode(value), **_pb_ttl(ttl)),
            pb.BatchOperation(key=encode(old), delete=True),
        ]
        checks = [pb.Check(key=encode(checked), version=version)]
        await self._ask("Transact", checks=checks, writes=writes)

    async def expire(self, key: str, ttl: float | None) -> bool:
        return (await self._ask("Persist" if ttl is None else "Expire", key, ttl)).found

    async def list_keys(self, prefix: str) -> list[str]:
        reply = await self._ask("List", prefix=encode(prefix))
        keys = [row.key for row in reply.rows]
        while reply.next_page_token:
            reply = await self._ask("List", prefix=encode(prefix), page_token=reply.next_page_token)
            keys += [row.key for row in reply.rows]
        return visible(keys)

    async def delete_many(self, *keys: str) -> list[bool]:
        return list((await self._ask("DeleteMany", keys=map(encode, keys))).existed)

    async def delete_prefix(self, prefix: str, dry_run: bool) -> int:
        return (await self._ask("DeleteRange", prefix=encode(prefix), dry_run=dry_run))[-1].deleted

    async def write_file(self, key: str, content: str) -> Versioned:
        async def requests() -> AsyncIterator[pb.PutFileRequest]:
            yield pb.PutFileRequest(key=encode(key))
            yield pb.PutFileRequest(data=file_bytes(content), last=True)

        return Versioned(None, (await self._call("PutFile", requests())).version)

    async def read_file(self, key: str) -> str:
        return file_content(b"".join(reply.data for reply in await self._ask("GetFile", key)))

    async def siblings(self, key: str) -> list[str | None]:
        return sorted(decode(key, row.value) for row in (await self._ask("Copies", key)).copies)

    async def merge(self, key: str, value: str) -> Versioned:
        seen = (await self._ask("Copies", key)).seen
        return Versioned(
            None, (await self._ask("Merge", key, value=encode(value), seen=seen)).version
        )


def _pb_ttl(ttl: Any) -> dict[str, Any]:
    return {} if ttl is None else {"keep_ttl": True} if ttl == KEEP else {"ttl_seconds": ttl}


class Redis:
    """One connection to a gateway, or to a real Redis server.

    Args:
        ask: Sends commands and returns the last reply. An error reply is an `Error` with its text.
    """

    def __init__(self, ask: Callable[..., Awaitable[Any]]) -> None:
        self._ask = ask

    async def redis(self, *commands: Sequence[str]) -> Any:
        sent = commands if len(commands) == 1 else [["MULTI"], *commands, ["EXEC"]]
        reply = _redis_reply(await self._ask(*map(list, sent)))
        if commands[0][0] == "KEYS" and isinstance(reply, list):  # It lists siblings and claims.
            return [key for key in reply if "{" not in key or not _INTERNAL.fullmatch(key)]
        return reply

    async def watch(self, key: str) -> Any:
        return _redis_reply(await self._ask(["UNWATCH"], ["WATCH", key]))

    exec_watched = redis


def ask_redis_py(client: redis.Redis, *commands: list[str]) -> Any:
    """Implement `ask` with redis-py. Consecutive calls use the same connection."""
    connection = client.connection_pool.get_connection()
    try:
        connection.send_packed_command(connection.pack_commands(commands))
        return [_read_reply(connection) for _ in commands][-1]
    finally:
        client.connection_pool.release(connection)


def _read_reply(connection: redis.Connection) -> Any:
    def plain(reply: Any) -> Any:
        if isinstance(reply, list):
            return [plain(each) for each in reply]
        if isinstance(reply, redis.ResponseError):  # redis-py removes the codes that it knows.
            code = str(reply).partition(" ")[0]
            return Error(str(reply) if code in ("WRONGTYPE", "OUTCOMEUNKNOWN") else f"ERR {reply}")
        return reply.decode("latin-1") if isinstance(reply, bytes) else reply

    try:
        return plain(connection.read_response())
    except redis.exceptions.TryAgainError:
        return UNKNOWN
    except redis.ResponseError as error:
        return plain(error)


def _redis_reply(reply: Any) -> Any:
    if isinstance(reply, list):
        return [_redis_reply(each) for each in reply]
    if not isinstance(reply, Error):
        return reply
    code = reply.name.partition(" ")[0]
    if code in ("OUTCOMEUNKNOWN", "TRYAGAIN"):
        return UNKNOWN
    # These two errors say that data or the gateway is broken, which the model never expects.
    is_damage = "another program" in reply.name or "internal error" in reply.name
    return reply if is_damage else Error(_REDIS_ERRORS.get(code, reply.name))
