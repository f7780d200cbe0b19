"""Tests retries of every route that accepts `Idempotency-Key`, with values of boundary sizes."""

import json
from pathlib import Path
from random import Random

import pytest

from shardkv.common.limits import BATCH_BYTES_MAX, VALUE_BYTES_MAX
from shardkv.http.routes import ROUTES
from shardkv.protocol.files import CHUNK_BYTES, INLINE_BYTES_MAX
from tests.support.http import JSON, OCTETS, Answer, World, with_world

KEY_BYTES = 8
SIZES = {
    "PUT /kv/{key}": (0, 1, VALUE_BYTES_MAX),
    "DELETE /kv/{key}": (0,),
    "POST /append/{key}": (0, 1, VALUE_BYTES_MAX),
    "POST /batch": (0, 1, BATCH_BYTES_MAX - KEY_BYTES),
    "PUT /files/{key}": (
        0, 1, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1, CHUNK_BYTES, CHUNK_BYTES + 1,
        2 * CHUNK_BYTES + 1,
    ),
}  # fmt: skip


def test_every_route_that_accepts_an_idempotency_key_has_sizes() -> None:
    assert SIZES.keys() == {
        f"{route.method} {route.path}"
        for route in ROUTES
        for parameter in (route.spec or {}).get("parameters", ())
        if parameter["name"] == "Idempotency-Key"
    }


async def check_retries(world: World, route: str, size: int) -> None:
    key = f"{[*SIZES].index(route)}{size:0{KEY_BYTES - 1}}"
    method, target = route.format(key=key).split()
    resource = target if target.startswith("/files") else f"/kv/{key}"
    value = Random(size).randbytes(size // 2 + 1).hex().encode()[:size]

    async def send(body: bytes, *, split: bool = False) -> Answer:
        headers = OCTETS | {"idempotency-key": key}
        if target == "/batch":
            operation = {"op": "put", "key": key, "value": body.decode()}
            body, headers = json.dumps({"operations": [operation]}).encode(), headers | JSON
        pieces = [body[:1], body[1:]] if split and len(body) > 1 else body
        return await world.http.ask(method, target, pieces, headers)

    if method == "DELETE":
        await world.http.put(resource, b"old")
    first = await send(value)
    assert first.status in (200, 204), (size, first)
    assert await send(value, split=True) == first, size

    await world.http.put(resource, b"newer")
    late = await send(value)
    assert (late.status, late.headers.get("etag")) == (first.status, first.headers.get("etag"))
    if target.startswith("/files"):
        assert late.json() == {"size": size, "etag": first.json()["etag"]}
    else:
        assert late.body == first.body, size
    if method != "DELETE":
        assert (await send(value[:-1] + b"!")).problem == "idempotency-key-reused", size
    assert (await world.http.get(resource, accept=OCTETS["content-type"])).body == b"newer", size


def test_a_retry_of_an_empty_write_gets_the_first_response(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        for route in SIZES:
            await check_retries(world, route, 0)

    with_world(tmp_path, scenario)


@pytest.mark.long
@pytest.mark.parametrize("route", SIZES)
def test_a_retry_gets_the_first_response_and_writes_nothing(route: str, tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        for size in SIZES[route]:
            await check_retries(world, route, size)

    with_world(tmp_path, scenario)
