"""An index is authorized as its whole prefix, on every endpoint.

`test_permission_matrix.py` covers raw steps and `verified` claims.
"""

import asyncio
import json
from base64 import b64encode
from contextlib import suppress
from types import SimpleNamespace
from urllib.parse import quote_from_bytes

import pytest

from labrpc.errors import Refused
from labrpc.grpc import kv_pb2 as pb
from shardkv import (
    Delete,
    InvalidArgument,
    NotIndexable,
    PermissionDenied,
    Put,
    Range,
    ShardKVError,
    UniqueViolation,
    Version,
)
from shardkv.client.indexes.catalogs import list_rows
from shardkv.client.internals import internals_of
from shardkv.grpc_api import service as grpc_kv
from shardkv.http.requests import OCTETS
from shardkv.protocol.files import HIDDEN
from shardkv.protocol.indexes import CATALOG, ENTRY, GUARD, INDEX_ROWS, REVERSE, head_of, row_head
from shardkv.records.lookups import Lookup
from tests.support.http import JSON
from tests.support.permission_gateway import with_gateway
from tests.support.permission_matrix import settle
from tests.support.users import OPS, bearer, user

WHOLE = user("whole", writes=[b"b/"])
READER = user("reader", reads=[b"b/"])
PART = user("part", writes=[b"b/1"])
HOLDER, OWN, NEW = "b/withheld", "b/1own", "b/1new"
TAKEN = '{"email":"taken"}'
EXPLANATION = "use an index, which needs permission to"


def with_index(directory, scenario):
    """Run a scenario with a unique index of `b/`, in which `HOLDER` has the value `TAKEN`."""

    async def main(matrix, gateways):
        matrix.native.change(WHOLE, READER, PART)
        matrix.gateways = gateways
        await matrix.ops.put_many({HOLDER: TAKEN.ljust(3000), OWN: '{"email":"own"}'})
        await matrix.native.clerk(WHOLE).view("b/", "json").create_index("email", unique=True)
        await settle()
        await scenario(matrix)

    with_gateway(directory, main)


async def index_rows(matrix):
    rows = list_rows(internals_of(matrix.ops), INDEX_ROWS, None, values=True)
    return [row async for row in rows]


async def collect(rows):
    return [row async for row in rows]


async def ask_http(matrix, one, route, body=None, headers=None):
    data = b"" if body is None else json.dumps(body).encode()
    lines = bearer(one) | (JSON if data else {}) | (headers or {})
    return await matrix.front.http.ask(*route.split(), data, lines)


async def ask_grpc(matrix, one, name, **fields):
    front, token = matrix.front, tuple(value.encode() for value in bearer(one).values())
    authenticator = grpc_kv.TypedAuthenticator(lambda: front.clerk, front.details, front.logins)
    info = SimpleNamespace(authorization=token, address="127.0.0.1", names=())
    call = getattr(await authenticator.authorize(name, info), name.lower())
    return await call(getattr(pb, f"{name}Request")(**fields), 9)


# Each of these writes returns None, or the kind and the text of its error.


def over_http(route, build, **headers):
    async def write(matrix, one, value):
        answer = await ask_http(matrix, one, route, build(value), headers)
        if answer.status < 300:
            return None
        kinds = {
            (400, "bad-request"): NotIndexable,
            (403, "not-allowed"): PermissionDenied,
            (409, "unique-violation"): UniqueViolation,
        }
        return kinds[answer.status, answer.problem], answer.json()["detail"]

    return write


def with_idempotency_key(route):
    """Write as the web UI does, which quotes the key."""

    def write(matrix, one, value):
        headers = {"idempotency-key": f'"{value.encode().hex()}"'}
        return over_http(route, as_value, **headers)(matrix, one, value)

    return write


def over_grpc(name, build):
    async def write(matrix, one, value):
        try:
            await ask_grpc(matrix, one, name, **build(value.encode()))
        except Refused as error:
            kinds = {
                "ALREADY_EXISTS": UniqueViolation,
                "INVALID_ARGUMENT": NotIndexable,
                "PERMISSION_DENIED": PermissionDenied,
            }
            return kinds[error.code], str(error)
        return None

    return write


def native(call):
    async def write(matrix, one, value):
        try:
            await call(matrix.native.clerk(one), value)
        except ShardKVError as error:
            return type(error), f"{error} {vars(error)}"
        return None

    return write


async def put_fenced(kv, value):
    async with kv.lock("b/1lock") as held:
        await held.put(NEW, value)


async def put_in_function(kv, value):
    async def put(t):
        t[NEW] = value

    await kv.transact(put)


async def merge_over_http(matrix, one, value):
    seen = (await ask_http(matrix, one, f"GET /copies/{NEW}")).json()["seen"]
    return await over_http(f"PUT /copies/{NEW}?seen={seen}", as_value)(matrix, one, value)


def as_value(value):
    return {"value": value}


def http_puts(value, **more):
    return [{"op": "put", "key": key, "value": value if key == NEW else "", **more} for key in KEYS]


def grpc_puts(value):
    return [{"key": key.encode(), "put": value if key == NEW else b""} for key in KEYS]


def puts(value):
    return [Put(key, value if key == NEW else "") for key in KEYS]


KEYS = [NEW, *[f"b/1other{number}" for number in range(8)]]
"""These are in both groups."""
ABSENT = "b/1absent"
WRITES = {
    "http put": over_http(f"PUT /kv/{NEW}", as_value),
    "http put with a TTL": over_http(f"PUT /kv/{NEW}", as_value, **{"shardkv-ttl": "900"}),
    "http put if absent": over_http(f"PUT /kv/{NEW}", as_value, **{"if-none-match": "*"}),
    "http put at one": over_http(f"PUT /kv/{NEW}?consistency=one", as_value),
    "http put with an idempotency key": with_idempotency_key(f"PUT /kv/{NEW}"),
    "http append if absent": over_http(f"POST /append/{NEW}", as_value),
    "http batch of one": over_http("POST /batch", lambda v: {"operations": http_puts(v)[:1]}),
    "http batch": over_http("POST /batch", lambda v: {"operations": http_puts(v)}),
    "http txn": over_http("POST /txn", lambda v: {"then": http_puts(v, ttl=900)}),
    "http fenced txn": over_http(
        "POST /txn", lambda v: {"if": [{"key": ABSENT, "version": 0}], "then": http_puts(v)}
    ),
    "http merge": merge_over_http,
    "grpc put": over_grpc("Put", lambda v: {"key": NEW.encode(), "value": v}),
    "grpc put with a TTL": over_grpc(
        "Put", lambda v: {"key": NEW.encode(), "value": v, "ttl_seconds": 900}
    ),
    "grpc put with an idempotency key": over_grpc(
        "Put", lambda v: {"key": NEW.encode(), "value": v, "request_id": v.decode()}
    ),
    "grpc append if absent": over_grpc("Append", lambda v: {"key": NEW.encode(), "value": v}),
    "grpc batch": over_grpc("Batch", lambda v: {"operations": grpc_puts(v)}),
    "grpc fenced txn": over_grpc(
        "Transact",
        lambda v: {"checks": [{"key": ABSENT.encode(), "version": 0}], "writes": grpc_puts(v)},
    ),
    "put": native(lambda kv, v: kv.put(NEW, v)),
    "put with a TTL": native(lambda kv, v: kv.put(NEW, v, ttl=900)),
    "put with an idempotency key": native(lambda kv, v: kv.put(NEW, v, idempotency_key=v)),
    "append if absent": native(lambda kv, v: kv.append(NEW, v)),
    "put_many": native(lambda kv, v: kv.put_many({NEW: v})),
    "batch": native(lambda kv, v: kv.batch(puts(v))),
    "txn": native(lambda kv, v: kv.txn([Version(ABSENT, 0)], puts(v))),
    "transact": native(put_in_function),
    "fenced put": native(put_fenced),
}


@pytest.mark.long_except("http put", "http put with an idempotency key", "grpc fenced txn", "put")
@pytest.mark.parametrize("name", WRITES)
def test_only_a_user_with_the_whole_prefix_learns_whether_a_value_is_taken(name, tmp_path):
    write = WRITES[name]

    async def scenario(matrix):
        before = await index_rows(matrix)
        for one in (WHOLE, OPS):
            kind, text = await write(matrix, one, TAKEN)
            assert kind is UniqueViolation and HOLDER in text
        kind, text = await write(matrix, PART, TAKEN)
        assert kind is PermissionDenied and EXPLANATION in text and "withheld" not in text
        assert await write(matrix, PART, '{"email":"free"}') == (kind, text)
        assert await matrix.ops.get_many(KEYS) == dict.fromkeys(KEYS)
        assert await index_rows(matrix) == before

        assert await write(matrix, WHOLE, '{"email":"free"}') is None
        if "if absent" not in name:
            assert await write(matrix, PART, '{"email":"free","n":1}') is None
            assert await write(matrix, PART, '{"email":null}') is None
        await matrix.native.clerk(PART).delete(NEW)

    with_index(tmp_path, scenario)


@pytest.mark.long_except("http put", "grpc fenced txn")
@pytest.mark.parametrize("name", WRITES)
def test_every_endpoint_rejects_a_misfit_for_every_user(name, tmp_path):
    write, misfit = WRITES[name], '{"email":[]}'

    async def scenario(matrix):
        before = await index_rows(matrix)
        for one in (WHOLE, OPS, OPS):
            kind, text = await write(matrix, one, misfit)
            assert kind is NotIndexable
            assert f"cannot index '{NEW}', because its 'email' must be text" in text
        kind, text = await write(matrix, PART, misfit)  # This user may not read the catalog.
        assert kind is PermissionDenied and EXPLANATION in text
        assert await matrix.ops.get_many(KEYS) == dict.fromkeys(KEYS)
        assert await index_rows(matrix) == before

    with_index(tmp_path, scenario)


def test_reading_the_prefix_allows_queries_and_writing_it_allows_changes(tmp_path):
    async def scenario(matrix):
        whole, reader, part = (
            matrix.native.clerk(one).view("b/", "json") for one in (WHOLE, READER, PART)
        )
        before = await index_rows(matrix)
        for view in (whole, reader):
            assert await collect(view.where(email="taken").keys()) == ["withheld"]
            assert await view.where(email="taken").count() == 1
            assert [index.state for index in await view.indexes()] == ["ready"]
        own = part.where(email="own")
        for call in (own.first, own.count, part.where(other=1).first, part.indexes):
            with pytest.raises(PermissionDenied, match=f"{EXPLANATION} read all keys.*b/"):
                await call()
        for view in (reader, part):
            with pytest.raises(PermissionDenied, match=EXPLANATION):
                await view.create_index("team")
            with pytest.raises(PermissionDenied, match=EXPLANATION):
                await view.drop_index("email", unique=True)
        assert await index_rows(matrix) == before

        assert await whole.drop_index("email", unique=True)
        assert not await index_rows(matrix)

    with_index(tmp_path, scenario)


async def first_change(kv, prefix):
    async with kv.watch(prefix, existing=True) as watch:
        return await anext(watch)


def test_the_rows_of_an_index_are_denied_to_a_user_with_part_of_its_prefix(tmp_path):
    async def scenario(matrix):
        kv, rows = matrix.native.clerk(PART), await index_rows(matrix)
        kinds = {row.key[: len(ENTRY)]: row.key for row in rows}
        assert {*kinds} == {CATALOG, ENTRY, GUARD, REVERSE}
        heads = [row_head(kind, b"b/") for kind in kinds]
        lookup = head_of(kinds[ENTRY]) + b"4own\0"
        for prefix in (HIDDEN, INDEX_ROWS, ENTRY + b"622f", *heads, lookup):
            for call in (
                lambda prefix: collect(kv.list(prefix)),
                lambda prefix: kv.txn([Range(prefix)]),
                lambda prefix: kv.snapshot(prefix=prefix),
                lambda prefix: first_change(kv, prefix),
                *(kv.count, kv.usage, kv.hot),
            ):
                with pytest.raises((PermissionDenied, InvalidArgument)):
                    await call(prefix)
            for path in ("kv", "count", "watch", "usage", "hot"):
                route = f"GET /{path}?prefix={quote_from_bytes(prefix)}"
                assert (await ask_http(matrix, PART, route)).status == 403, route
            with pytest.raises(Refused, match=r"may not|permission"):
                await ask_grpc(matrix, PART, "Count", prefix=prefix)
        for key in kinds.values():
            for call in (kv.get, lambda key: kv.txn([Version(key)])):
                with pytest.raises(PermissionDenied):
                    await call(key)

    with_index(tmp_path, scenario)


def test_a_query_in_text_needs_permission_to_list_the_whole_prefix(tmp_path):
    async def scenario(matrix):
        for path in ("/query", "/query/count"):
            for where, status in (("email=own", 200), ("name=own", 400)):
                route = f"GET {path}?prefix=b/&where={where}"
                assert (await ask_http(matrix, READER, route)).status == status
                denied = await ask_http(matrix, PART, route)  # The node has cached the catalog.
                assert denied.status == 403 and b"email" not in denied.body
        own = await ask_http(matrix, PART, "GET /query?prefix=b/1")
        assert [row["key"] for row in own.json()["records"]] == [OWN]

        for where in ("email=own", "name=own"):
            lookup, kv = Lookup(b"b/", [where], None), matrix.native.clerk(PART)
            for read in (lookup.count(kv), lookup.page(kv, 1, None)):
                with pytest.raises(PermissionDenied, match="'b/'"):
                    await read
        assert await Lookup(b"b/", ["email=own"], None).count(matrix.native.clerk(READER)) == 1

    with_index(tmp_path, scenario)


def test_reports_about_all_keys_name_no_row_of_an_index(tmp_path):
    async def scenario(matrix):
        kv, redis = matrix.ops, await matrix.gateways.client(OPS)
        for _ in range(50):
            await kv.view("b/", "json").where(email="taken").first()

        assert [row.key for row in await collect(kv.list())] == [OWN.encode(), HOLDER.encode()]
        assert await kv.count() == await redis.ask("DBSIZE") == 2
        assert len(await redis.ask("KEYS *")) == 2
        assert "622f" not in repr((await kv.usage(), await kv.hot()))

    with_index(tmp_path, scenario)


def test_not_even_an_operator_can_change_the_rows_of_an_index(tmp_path):
    async def scenario(matrix):
        kv, before = matrix.ops, await index_rows(matrix)
        redis, binary = (
            await matrix.gateways.client(OPS),
            {"accept": OCTETS, "content-type": OCTETS},
        )
        kinds = {row.key[: len(ENTRY)]: row.key for row in before}
        for key in (*kinds.values(), head_of(kinds[ENTRY]) + b"4forged\0x\0{0}"):
            for call in (
                lambda key: kv.put(key, OWN),
                lambda key: kv.put(key, OWN, ttl=1),
                lambda key: kv.append(key, "x"),
                lambda key: kv.batch([Delete(key)]),
                lambda key: kv.txn([Range("none/")], [Delete(key)]),
                lambda key: kv.put_many({key: OWN, ABSENT: ""}),
                lambda key: kv.delete_many([key]),
                lambda key: kv.expire(key, 1),
                lambda key: kv.transact(lambda t: kv.persist(key)),
                *(kv.delete, kv.add),
            ):
                with suppress(InvalidArgument):
                    await call(key)
            for method, body in (("PUT", b"x"), ("DELETE", b"")):
                for query in ("", "?consistency=one"):
                    target = f"/kv/{quote_from_bytes(key)}{query}"
                    answer = await matrix.front.http.ask(method, target, body, bearer(OPS) | binary)
                    assert answer.status == 400, (target, answer)
            with pytest.raises(Refused):
                await ask_grpc(matrix, OPS, "Delete", key=key)
            record = {"key": NEW.encode(), "put": b'{"email":"free"}'}
            with pytest.raises(Refused):
                await ask_grpc(matrix, OPS, "Batch", operations=[record, {"key": key, "put": b""}])
            write = {"op": "put", "key_base64": b64encode(key).decode(), "value": ""}
            body = {"if": [{"range": {"prefix": "none/"}}], "then": [write]}
            assert "reserved" in (await ask_http(matrix, OPS, "POST /txn", body)).json()["detail"]
            for name, *arguments in (["SET", "x"], ["DEL"], ["EXPIRE", "1"]):
                await redis.ask([name, key.decode("latin-1"), *arguments])
            await redis.ask(["MSET", NEW, '{"email":"free"}', key.decode("latin-1"), ""])
        for prefix in (HIDDEN, INDEX_ROWS, row_head(ENTRY, b"b/")):
            with suppress(InvalidArgument):
                await kv.delete_prefix(prefix)
        await asyncio.sleep(5)

        assert await index_rows(matrix) == before

    with_index(tmp_path, scenario)


@pytest.mark.long
@pytest.mark.parametrize("one", [WHOLE, PART], ids=lambda one: one.name)
def test_redis_reveals_whether_a_value_is_taken_only_to_a_user_with_the_whole_prefix(one, tmp_path):
    async def scenario(matrix):
        redis = await matrix.gateways.client(one)
        for command in ("SET {}", "SETEX {} 900", "SETNX {}", "APPEND {}", "MSET b/1x x {}"):
            words = command.format(NEW).split()
            taken, free = [await redis.ask([*words, each]) for each in (TAKEN, '{"email":"free"}')]
            if one is WHOLE:
                assert taken.startswith(f"ERR '{NEW}' would have the same email as '{HOLDER}'")
            else:
                assert taken == free and EXPLANATION in taken, command
            assert await redis.ask(["DEL", NEW]) == (one is WHOLE), command

        assert await redis.ask(["SET", OWN, '{"email":"own","n":1}']) == "OK"
        query = matrix.ops.view("b/", "json").where(email="own")
        assert await query.first() == ("1own", {"email": "own", "n": 1})
        assert await redis.ask(["DEL", OWN]) == 1
        assert await query.first() is None

    with_index(tmp_path, scenario)
