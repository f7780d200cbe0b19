"""The most expensive legal request for each HTTP route that accesses keys."""

import asyncio
import json
from functools import partial
from typing import NamedTuple

from shardkv.access.rules import AccessRule
from shardkv.client.siblings import read_siblings
from shardkv.common.limits import BATCH_OPERATIONS_MAX, RENEW_KEYS_MAX
from shardkv.frontend.writes import MANY_KEYS_MAX
from shardkv.http.message import Headers, Peer, Request
from shardkv.http.routes import ROUTES
from tests.overload.costs import ENCODE, spend
from tests.overload.scene import FILE, LARGE, RANGES, SMALL, WRITTEN_VALUE
from tests.support.http import RecordingConnection, SimFront

KINDS = [f"{route.method} {route.path}" for route in ROUTES if route.rule is AccessRule.KEYS]
KINDS += [f"POST {path} {prefix}" for path in ("/snapshot", "/txn") for prefix in RANGES]


class Call(NamedTuple):
    """A request. In its target, `{n}` is the client's number and `{seen}` a digest of siblings."""

    target: str
    body: object = b""
    status: int = 200


async def range_check(prefix, scene):
    """Check half of the small keys. Merely receiving all of them as JSON would take 0.35 s."""
    end = SMALL[len(SMALL) // 2]
    versions = await scene.versions(prefix)
    rows = [{"key": key.decode(), "version": version} for key, version in versions.items()]
    rows = [row for row in rows if row["key"] < end]
    return {"if": [{"range": {"prefix": prefix, "end": end}, "keys": rows}]}


PUTS = [{"op": "put", "key": key, "value": "v"} for key in SMALL[:BATCH_OPERATIONS_MAX]]
CALLS = {
    "GET /kv/{key}": Call(f"/kv/{LARGE[0]}"),
    "PUT /kv/{key}": Call("/kv/new/{n}", WRITTEN_VALUE, 204),
    "DELETE /kv/{key}": Call("/kv/small/{n:04}"),
    "POST /append/{key}": Call("/append/new/{n}", WRITTEN_VALUE, 204),
    "GET /ttl/{key}": Call(f"/ttl/{LARGE[0]}"),
    "PUT /ttl/{key}": Call("/ttl/small/{n:04}", {"ttl": 600}),
    "DELETE /ttl/{key}": Call("/ttl/small/{n:04}"),
    "GET /files/{key}": Call(f"/files/{FILE}"),
    "PUT /files/{key}": Call("/files/new/{n}", WRITTEN_VALUE),
    "DELETE /files/{key}": Call(f"/files/{FILE}", status=204),
    "GET /kv": Call("/kv?prefix=large/&values=true"),
    "GET /count": Call("/count"),
    "GET /query": Call("/query?prefix=large/"),
    "GET /query/count": Call("/query/count"),
    "DELETE /kv": Call("/kv?prefix=small/&dry_run=true"),
    "POST /delete": Call("/delete", {"keys": SMALL[:MANY_KEYS_MAX]}),
    "GET /copies": Call("/copies"),
    "GET /copies/{key}": Call(f"/copies/{LARGE[0]}"),
    "PUT /copies/{key}": Call(f"/copies/{LARGE[0]}?seen={{seen}}", WRITTEN_VALUE),
    "DELETE /copies/{key}": Call(f"/copies/{LARGE[0]}?seen={{seen}}"),
    "GET /watch": Call("/watch?prefix=small/&existing=true"),
    "POST /batch": Call("/batch", {"operations": PUTS}),
    "POST /txn": Call("/txn", {"then": PUTS}),
    "POST /add": Call("/add", {"key": "counter"}),
    "POST /snapshot": Call("/snapshot", {"keys": LARGE}),
    **{f"POST /snapshot {each}": Call("/snapshot", {"range": {"prefix": each}}) for each in RANGES},
    **{f"POST /txn {each}": Call("/txn", partial(range_check, each)) for each in RANGES},
    "POST /renew": Call("/renew", {"keys": [[key, 1] for key in SMALL[:RENEW_KEYS_MAX]]}),
    "GET /get": Call(f"/get?key={LARGE[0]}"),
    "POST /set": Call("/set?key=new/{n}&value=" + "v" * 4000),
    "GET /set": Call("/set?key=new/{n}&value=" + "v" * 4000),
    "GET /files": Call("/files"),
    "GET /usage": Call("/usage?depth=32&limit=100"),
    "GET /hot": Call("/hot?limit=100"),
}


class Connection(RecordingConnection):
    """Charges for the bytes of a response, and keeps only its start."""

    def respond(self, request, status, headers, body):
        spend(ENCODE, len(body))
        super().respond(request, status, headers, body[:1000])

    async def write_stream(self, request, piece):
        spend(ENCODE, len(piece))


async def connect(kind, scene):
    call = CALLS[kind]
    if callable(call.body):
        call = call._replace(body=await call.body(scene))
    await scene.write_file()

    async def start_front():
        return SimFront(scene.leader, scene.directory, get_writes=True)

    front = await scene.on_leader(start_front())
    scene.closers.append(front.close)
    seen = (await read_siblings(scene.kv, LARGE[0].encode(), 5)).seen
    is_raw = isinstance(call.body, bytes)
    body = call.body if is_raw else json.dumps(call.body).encode()
    headers = [(b"host", b"127.0.0.1:7402")]
    if body:
        media_type = b"application/octet-stream" if is_raw else b"application/json"
        headers.append((b"content-type", media_type))

    async def serve(request):
        spend(ENCODE, len(body))
        await front.front.app(request)

    async def send(number):
        connection = Connection(Peer(address="127.0.0.1"))
        path, _, query = call.target.format(n=number, seen=seen).encode().partition(b"?")
        request = Request(connection, kind.split()[0], path, query, Headers(headers))
        request.feed(body)
        request.feed_end()
        try:
            await asyncio.shield(scene.on_leader(serve(request)))
        finally:
            scene.loop.call_soon(request.close, context=scene.leader.context)
        return None if connection.answer.status == call.status else connection.answer

    return send
