"""Tests requests at their limits, and that zero or an empty value is not treated as absent."""

import json
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from shardkv.common.limits import BATCH_OPERATIONS_MAX, INTEGER_MAX, KIB, TRANSACTION_OPERATIONS_MAX
from shardkv.http.files import parse_range
from shardkv.http.message import Headers
from shardkv.http.problems import BadRequest, Problem
from shardkv.http.requests import parse_idempotency_key
from shardkv.http.transactions import json_keys, parse_operations
from shardkv.protocol.commands import IDEMPOTENCY_KEY_BYTES_MAX
from tests.support.http import JSON, Answer, World, with_world


def deletes(count: int, **fields: int) -> object:
    operations = [{"op": "delete", "key": "k", **fields}] * count
    return parse_operations(json.loads(json.dumps(operations)), "operations")


def idempotency_key(value: bytes) -> object:
    return parse_idempotency_key(Headers([(b"idempotency-key", value)]))


LIMITS: dict[str, tuple[Callable[[int], object], int]] = {
    "batch": (deletes, BATCH_OPERATIONS_MAX),
    "version": (lambda n: deletes(1, if_version=n), INTEGER_MAX),
    "keys": (lambda n: json_keys(["k"] * n, "keys"), TRANSACTION_OPERATIONS_MAX),
    "idempotency key": (lambda n: idempotency_key(b"x" * n), IDEMPOTENCY_KEY_BYTES_MAX),
    "quoted idempotency key": (
        lambda n: idempotency_key(b'"%b"' % (b"x" * n)),
        IDEMPOTENCY_KEY_BYTES_MAX,
    ),
}


@pytest.mark.parametrize("name", LIMITS)
def test_a_limit_is_inclusive(name: str) -> None:
    parse, limit = LIMITS[name]
    assert parse(1) and parse(limit)
    with pytest.raises(BadRequest):
        parse(limit + 1)


def test_every_range_of_a_short_file_selects_its_bytes() -> None:
    offsets = ["", *"01234"]
    for size, first, last in product((1, 3), offsets, offsets):
        headers = Headers([(b"range", f"bytes={first}-{last}".encode())])
        if not (first or last) or (last and last < first):
            assert parse_range(headers, size) is None, (size, first, last)
            continue
        low, high = (int(first), int(last or size)) if first else (size - int(last), size)
        if selected := [at for at in range(size) if low <= at <= high]:
            assert parse_range(headers, size) == (selected[0], selected[-1] + 1), (first, last)
        else:
            with pytest.raises(Problem, match="outside the file"):
                parse_range(headers, size)


async def post(world: World, path: str, document: Any) -> Answer:
    return await world.http.ask("POST", path, json.dumps(document).encode(), JSON)


def test_zero_and_empty_fields_of_a_transaction_take_effect(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        await world.http.put("/kv/k", "-1")
        zero = {"key": "k", "number": 0}
        add = {"op": "add", **zero}
        assert (await post(world, "/add", zero)).json()["number"] == -1
        assert (await post(world, "/txn", {"then": [add]})).json()["numbers"] == [-1]
        for check in ({"version": 0}, {"at_least": 0}, {"value": ""}, {"value_base64": ""}):
            answer = await post(world, "/txn", {"if": [{"key": "k", **check}], "then": [add]})
            assert answer.status == 412, check
        empty = [{"op": op, "value": ""} for op in ("put", "append")]
        for write in (add, {"op": "delete"}, *empty):
            answer = await post(world, "/txn", {"then": [{"key": "k", "if_version": 0, **write}]})
            assert answer.status == 412, write

    with_world(tmp_path, scenario)


def test_reads_of_several_keys_return_each_empty_and_long_value_once(tmp_path: Path) -> None:
    """The long values make the streamed list take several pieces."""
    values = {"a": "", "b": "x" * 20 * KIB, "c": "0", "d": "y" * 20 * KIB, "e": ""}

    async def scenario(world: World) -> None:
        for key, value in values.items():
            await world.http.put(f"/kv/{key}", value)
        page = await world.http.get("/kv?values=true")
        snapshot = await post(world, "/snapshot", {"keys": [*values]})
        stream = await world.http.get("/kv?values=true", accept="application/x-ndjson")
        *streamed, end = map(json.loads, stream.body.splitlines())

        assert end == {"end": True, "keys": len(values)}
        for rows in (page.json()["keys"], snapshot.json()["keys"], streamed):
            assert [(row["key"], row["value"]) for row in rows] == [*values.items()]

    with_world(tmp_path, scenario)
