"""Tests for quoted `Idempotency-Key` values and compatibility with keys recorded by version 0.1."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from shardkv.common.types import Append
from shardkv.http.idempotency_key import parse_idempotency_key
from shardkv.http.message import Headers
from shardkv.http.problems import BadRequest
from shardkv.protocol.commands import IdempotencyKey
from tests.support.http import JSON, OCTETS, World, with_world


def named(name: str) -> dict[str, str]:
    return OCTETS | {"idempotency-key": name}


def test_one_pair_of_quotes_is_stripped() -> None:
    tokens = {}
    for given in (b"x", b'"x"', b'""x""', b'"x', b'""', b'"'):
        found = parse_idempotency_key(Headers([(b"idempotency-key", given)]))
        assert found is not None
        tokens[given] = found.current

    assert tokens[b"x"] == tokens[b'"x"'] == IdempotencyKey.named(b"x")
    assert len(dict.fromkeys(tokens.values())) == 5
    assert parse_idempotency_key(Headers([])) is None
    with pytest.raises(BadRequest):
        parse_idempotency_key(Headers([(b"idempotency-key", b'" "')]))


@pytest.mark.slow
def test_quoted_and_unquoted_idempotency_keys_are_equal(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        first, second = (front.http for front in world.fronts)
        for http, name in ((first, '"order-7"'), (second, "order-7"), (second, '"order-7"')):
            answer = await http.ask("POST", "/append/log", b"paid ", named(name))
            assert (answer.status, answer.headers["etag"]) == (204, '"1"')
        other = await first.ask("POST", "/append/log", b"again ", named('"order-7"'))
        assert (other.status, other.problem) == (409, "idempotency-key-reused")
        assert (await first.get("/get?key=log")).body == b"paid "

    with_world(tmp_path, scenario, fronts=2)


def test_quoted_key_recorded_by_0_1_is_still_deduplicated(
    tmp_path: Path,
) -> None:
    """Version 0.1 used the whole header value as the key, including the quotes."""

    async def scenario(world: World) -> None:
        http, clerk = world.http, world.fronts[0].clerk
        assert clerk is not None
        await clerk.append("log", "paid ", idempotency_key='"order-7"')
        await clerk.batch([Append("{t}log", "both ")], idempotency_key='"order-8"')

        again = await http.ask("POST", "/append/log", b"paid ", named('"order-7"'))
        assert (again.status, again.headers["etag"]) == (204, '"1"')
        both = json.dumps({"operations": [{"op": "append", "key": "{t}log", "value": "both "}]})
        batch = JSON | {"idempotency-key": '"order-8"'}
        for _ in range(2):
            assert (await http.ask("POST", "/batch", both.encode(), batch)).json() == {
                "versions": [1]
            }
        other = await http.ask("POST", "/append/log", b"again ", named('"order-7"'))
        assert other.problem == "idempotency-key-reused"
        assert (await http.get("/get?key=log")).body == b"paid "
        assert (await http.get("/get?key=%7Bt%7Dlog")).body == b"both "

    with_world(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.parametrize("order", range(6))
def test_old_and_new_nodes_apply_a_request_once_during_an_upgrade(
    tmp_path: Path, order: int
) -> None:
    """An old node is still processing the request when its retry arrives at a new node."""

    async def scenario(world: World) -> None:
        http, clerk = world.http, world.fronts[1].clerk
        assert clerk is not None

        async def old() -> Any:
            await asyncio.sleep(order * 0.002)
            return await clerk.append("log", "paid ", idempotency_key='"order-7"')

        async def new() -> Any:
            await asyncio.sleep(0.004)
            return await http.ask("POST", "/append/log", b"paid ", named('"order-7"'))

        _, answer = await asyncio.gather(old(), new(), return_exceptions=True)
        assert answer.status == 204
        assert (await http.get("/get?key=log")).body == b"paid "

    with_world(tmp_path, scenario, fronts=2)


def test_nothing_is_written_while_the_idempotency_lookup_lacks_quorum(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        for other in ("n2", "n3"):
            world.cluster.nodes[other].pause()
        lost = await world.http.ask("POST", "/append/log?timeout=1", b"once", named('"n"'))
        assert (lost.status, lost.problem) == (503, "unavailable")
        for other in ("n2", "n3"):
            world.cluster.nodes[other].resume()
        await asyncio.sleep(5)
        assert (await world.http.get("/kv/log")).status == 404
        assert (await world.http.ask("POST", "/append/log", b"once", named('"n"'))).status == 204
        assert (await world.http.get("/get?key=log")).body == b"once"

    with_world(tmp_path, scenario)
