"""The front end for the HTTP API."""

import json
from base64 import b64encode
from collections.abc import Awaitable, Callable, Sequence
from typing import Any
from urllib.parse import quote

from tests.robustness.frontends.replies import (
    Versioned,
    decode,
    encode,
    file_bytes,
    file_content,
    json_bytes,
    sibling_values,
    visible,
    visible_rows,
)
from tests.robustness.model import Error


class Http:
    """The HTTP API.

    Args:
        ask: Sends a method, target, body and headers, and returns an object with the response's
            `status`, `headers` and `body`.
        pending: See `ClientState`.
        headers: The headers to add to each request.
    """

    def __init__(
        self, ask: Callable[..., Awaitable[Any]], pending: dict[Any, Any], headers: Any = None
    ) -> None:
        self._ask, self._pending, self._headers = ask, pending, headers or {}

    async def _send(self, request: str, key: str = "", body: Any = b"", **headers: Any) -> Any:
        """Send a request such as `GET /kv/{}?ttl=true`, with bytes or JSON as its body."""
        method, target = request.replace("{}", quote(encode(key), safe="")).split()
        named = {name.replace("_", "-"): str(v) for name, v in headers.items() if v is not None}
        if not key.isascii() and target.startswith(("/kv/", "/append/")):
            named["accept"] = "application/octet-stream"  # A JSON response would repeat the key.
        if body:
            is_raw = isinstance(body, bytes)
            named["content-type"] = "application/octet-stream" if is_raw else "application/json"
            body = body if is_raw else json.dumps(body).encode()
        response = await self._ask(method, target, body, named | self._headers)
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

    async def get(self, key: str, consistency: str = "linearizable") -> Versioned:
        (value, _), version = await self._read("GET /kv/{}?" + _consistency(consistency), key)
        return Versioned(value, version)

    async def get_with_ttl(self, key: str) -> Versioned:
        return await self._read("GET /kv/{}?ttl=true", key)

    async def put(self, key: str, value: str, ttl: Any, if_version: int | None) -> Versioned:
        headers = _condition(if_version)
        reply = await self._send("PUT /kv/{}", key, {"value": value}, shardkv_ttl=ttl, **headers)
        if reply.body:
            return Versioned(None, json.loads(reply.body)["version"])
        return Versioned(None, int(reply.headers["etag"].strip('"')))

    async def append(self, key: str, value: str, ttl: Any) -> None:
        await self._send("POST /append/{}", key, encode(value), shardkv_ttl=ttl)

    async def add(self, key: str, number: int, ttl: Any) -> Versioned:
        reply = await self._json(
            "POST /add", "", {**_key_field(key), "number": number, **_field(ttl)}
        )
        return Versioned(reply["number"], reply["version"])

    async def delete(self, key: str, if_version: int | None) -> None:
        await self._send("DELETE /kv/{}", key, **_condition(if_version))

    async def txn(self, checks: Sequence[Any], writes: Sequence[Any]) -> None:
        checked = [{**_key_field(key), kind: wanted} for kind, key, wanted in checks]
        await self._send("POST /txn", "", {"if": checked, "then": [_operation(*w) for w in writes]})

    async def batch(self, writes: Sequence[Any]) -> None:
        await self._send("POST /batch", "", {"operations": [_operation(*w) for w in writes]})

    async def once(self, key: str, name: str, op: str, *args: Any) -> None:
        await getattr(Http(self._ask, self._pending, {"idempotency-key": name}), op)(key, *args)

    async def write_at_one(self, key: str, op: str, *args: Any) -> None:
        await self.at_level(key, "one", op, *args)

    async def at_level(self, key: str, consistency: str, op: str, *args: Any) -> None:
        async def ask(method: str, target: str, *rest: Any) -> Any:
            return await self._ask(method, f"{target}?consistency={consistency}", *rest)

        await getattr(Http(ask, self._pending), op)(key, *args)

    async def renew(self, key: str, version: int) -> bool:
        return not (await self._json("POST /renew", "", {"keys": [[_key_item(key), version]]}))[
            "gone"
        ]

    async def snapshot(self, *keys: str) -> list[str | None]:
        rows = (await self._json("POST /snapshot", "", {"keys": [*map(_key_item, keys)]}))["keys"]
        return [
            decode(
                json_bytes(r, "key").decode("latin-1"),
                json_bytes(r, "value") if r["version"] else None,
            )
            for r in rows
        ]

    async def expire(self, key: str, ttl: float | None) -> bool:
        request = "DELETE /ttl/{}" if ttl is None else "PUT /ttl/{}"
        return await self._found(request, key, _field(ttl) or b"") is not None

    async def _rows(self, request: str, prefix: str) -> list[Any]:
        page = await self._json(f"{request}&limit=3", prefix)
        rows = page["keys"]
        while page.get("token"):
            page = await self._json(f"{request}&token={quote(page['token'])}", prefix)
            rows += page["keys"]
        return rows

    async def list_keys(self, prefix: str) -> list[str]:
        return visible(json_bytes(r, "key") for r in await self._rows("GET /kv?prefix={}", prefix))

    async def scan(self, prefix: str, reverse: bool, consistency: str) -> list[Any]:
        options = f"values=true&reverse={json.dumps(reverse)}&{_consistency(consistency)}"
        rows = await self._rows("GET /kv?prefix={}&" + options, prefix)
        return visible_rows((json_bytes(row, "key"), json_bytes(row, "value")) for row in rows)

    async def list_files(self, prefix: str) -> list[str]:
        files = (await self._json("GET /files?prefix={}", prefix))["files"]
        return visible(json_bytes(file, "key") for file in files)

    async def scan_range(self, start: str, end: str | None, reverse: bool) -> list[Any]:
        options = f"{_bounds(start, end)}&values=true&reverse={json.dumps(reverse)}"
        rows = await self._rows(f"GET /kv?{options}", "")
        return visible_rows((json_bytes(row, "key"), json_bytes(row, "value")) for row in rows)

    async def delete_range(self, start: str, end: str | None, dry_run: bool) -> int:
        return await self._delete_keys(_bounds(start, end), dry_run)

    async def delete_many(self, *keys: str) -> list[bool]:
        reply = await self._json("POST /delete", "", {"keys": [*map(_key_item, keys)]})
        return [row["existed"] for row in reply["keys"]]

    async def delete_prefix(self, prefix: str, dry_run: bool) -> int:
        return await self._delete_keys(f"prefix={quote(encode(prefix))}", dry_run)

    async def _delete_keys(self, query: str, dry_run: bool) -> int:
        reply = await self._json(f"DELETE /kv?{query}&all_keys=true&dry_run={json.dumps(dry_run)}")
        return reply["would_delete" if dry_run else "deleted"]

    async def misplace_option(self, request: str, key: str, place: str) -> None:
        name, value = ("dry_run", True) if "prefix" in request else ("if_version", 1)
        if place == "body":
            await self._send(request, key, {name: value})
        else:
            await self._send(request, key, **{name: json.dumps(value)})

    async def write_file(self, key: str, content: str, if_version: int | None) -> Versioned:
        request = "PUT /files/{}", key, file_bytes(content)
        reply = await self._json(*request, **_condition(if_version))
        return Versioned(None, reply.get("version"))  # A retry may get none.

    async def read_file(self, key: str, split_at: int = 0) -> str:
        data = (
            await self._send(
                "GET /files/{}", key, range=f"bytes=0-{split_at - 1}" if split_at else None
            )
        ).body
        if split_at and len(data) == split_at:
            data += (await self._send("GET /files/{}", key, range=f"bytes={split_at}-")).body
        return file_content(data)

    async def delete_file(self, key: str) -> None:
        await self._send("DELETE /files/{}", key)

    async def siblings(self, key: str) -> list[str]:
        rows = (await self._json("GET /copies/{}", key))["copies"]
        return sibling_values(key, [(json_bytes(r, "value"), "deletion" in r) for r in rows])

    async def merge(self, key: str, value: str | None) -> None:
        await self._merge(key, value, (await self._json("GET /copies/{}", key))["seen"])

    async def _merge(self, key: str, value: str | None, seen: str) -> None:
        method, body = ("DELETE", b"") if value is None else ("PUT", {"value": value})
        await self._send(f"{method} /copies/{{}}?seen={seen}", key, body)

    async def begin_merge(self, key: str) -> int:
        await self.get(key)
        reply = await self._json("GET /copies/{}", key)
        self._pending["merge", key] = reply["seen"]
        return reply["own"]["version"]

    async def end_merge(self, key: str, value: str) -> None:
        await self._merge(key, value, self._pending.pop(("merge", key)))


def _consistency(level: str) -> str:
    return f"consistency={level}" + "&max_age=0" * (level in ("stale", "one"))


def _bounds(start: str, end: str | None) -> str:
    return f"start={quote(encode(start))}" + ("" if end is None else f"&end={quote(encode(end))}")


def _operation(op: str, key: str, *args: Any) -> dict[str, Any]:
    names = {"add": ["number", "ttl"], "delete": ["if_version"]}.get(
        op, ["value", "ttl", "if_version"]
    )
    fields = {name: arg for name, arg in zip(names, args, strict=False) if arg is not None}
    return {"op": op, **_key_field(key), **fields}


def _key_field(key: str) -> dict[str, str]:
    return {"key": key} if key.isascii() else {"key_base64": b64encode(encode(key)).decode()}


def _key_item(key: str) -> str | dict[str, str]:
    return key if key.isascii() else _key_field(key)


def _condition(if_version: int | None) -> dict[str, str]:
    if if_version is None:
        return {}
    return {"if_match": f'"{if_version}"'} if if_version else {"if_none_match": "*"}


def _field(ttl: Any) -> dict[str, Any]:
    return {} if ttl is None else {"ttl": ttl}
