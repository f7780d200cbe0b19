"""Tests for quoted `Idempotency-Key` values."""

from pathlib import Path

import pytest

from shardkv.http.message import Headers
from shardkv.http.problems import BadRequest
from shardkv.http.requests import parse_idempotency_key
from shardkv.protocol.commands import IdempotencyKey
from tests.support.http import OCTETS, World, with_world


def named(name: str) -> dict[str, str]:
    return OCTETS | {"idempotency-key": name}


def test_one_pair_of_quotes_is_stripped() -> None:
    tokens = {}
    for given in (b"x", b'"x"', b'""x""', b'"x', b'""', b'"'):
        found = parse_idempotency_key(Headers([(b"idempotency-key", given)]))
        assert found is not None
        tokens[given] = found

    assert tokens[b"x"] == tokens[b'"x"'] == IdempotencyKey.named(b"x")
    assert len(dict.fromkeys(tokens.values())) == 5
    assert parse_idempotency_key(Headers([])) is None
    with pytest.raises(BadRequest):
        parse_idempotency_key(Headers([(b"idempotency-key", b'" "')]))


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
