"""Tests for TTLs over HTTP: expiry, renewal and invalid values."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.http import JSON, OCTETS, Answer, HttpClient, World, with_world

SECONDS = {"60": 60.0, "1.5": 1.5, "315360000": 315_360_000.0}


async def post(http: HttpClient, path: str, body: Any) -> Answer:
    return await http.ask("POST", path, json.dumps(body).encode(), JSON)


@pytest.mark.long
def test_key_expires_after_its_ttl_header(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http, clerk = world.http, world.fronts[0].clerk
        assert clerk is not None
        for text, seconds in SECONDS.items():
            done = await http.put("/kv/k", "v", shardkv_ttl=text)
            assert done.status == 200, done.body
            left = await clerk.remaining("k")
            assert left is not None and seconds - 1 < left <= seconds
        await http.ask("POST", "/append/k", b"w", OCTETS | {"shardkv-ttl": "2"})
        assert await clerk.remaining("k") is not None
        await asyncio.sleep(10.0)
        assert (await http.get("/kv/k")).problem == "key-not-found"
        await http.put("/kv/k", "v", shardkv_ttl="60")
        await http.put("/kv/k", "v")
        assert await clerk.remaining("k") is None, "a write without a TTL makes the key permanent"

    with_world(tmp_path, scenario)


def test_each_operation_has_its_own_ttl(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http, clerk = world.http, world.fronts[0].clerk
        assert clerk is not None
        put = {"op": "put", "key": "{a}1", "value": "x", "ttl": 60}
        assert (await post(http, "/batch", {"operations": [put]})).status == 200
        add = {"op": "add", "key": "{a}2", "ttl": 60.5}
        assert (await post(http, "/txn", {"then": [add, {**put, "key": "{a}3"}]})).status == 200
        assert (await post(http, "/add", {"key": "{a}4", "ttl": 60})).status == 200
        for number in range(1, 5):
            assert await clerk.remaining(f"{{a}}{number}") is not None

    with_world(tmp_path, scenario)


def test_write_can_keep_the_ttl_and_read_reports_it(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http = world.http
        await http.put("/kv/k", "1", shardkv_ttl="60")
        await http.put("/kv/k", "2", shardkv_ttl="keep")
        await post(http, "/add", {"key": "k", "ttl": "keep"})

        response = await http.get("/kv/k?ttl=true")

        assert 50 < response.json().pop("ttl") <= 60
        assert response.json()["value"] == "3"
        raw = await http.ask("GET", "/kv/k?ttl=true", headers={"accept": OCTETS["content-type"]})
        assert raw.body == b"3" and 50 < float(raw.headers["shardkv-ttl"]) <= 60
        known = {"if-none-match": raw.headers["etag"]}
        assert (await http.ask("GET", "/kv/k?ttl=true", headers=known)).status == 304
        await http.put("/kv/k", "4")
        assert (await http.get("/kv/k?ttl=true")).json()["ttl"] is None
        for wrong in ("ttl=1", "ttl=true&consistency=stale"):
            assert (await http.get(f"/kv/k?{wrong}")).status == 400

    with_world(tmp_path, scenario)


def test_renewal_reports_missing_keys(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http, clerk = world.http, world.fronts[0].clerk
        assert clerk is not None
        versions = [await clerk.put(f"k{number}", "v", ttl=20) for number in range(4)]
        await clerk.put("k1", "of somebody else")
        await clerk.delete("k2")
        await asyncio.sleep(5.0)
        keys: list[Any] = [[f"k{number}", version] for number, version in enumerate(versions)]
        keys[3][0] = {"key_base64": "azM="}

        done = await post(http, "/renew", {"keys": keys})

        assert (done.status, done.json()) == (200, {"gone": [1, 2]})
        for key in ("k0", "k3"):
            left = await clerk.remaining(key)
            assert left is not None and left > 19

    with_world(tmp_path, scenario)


def test_ttl_route_changes_the_ttl_of_an_existing_key(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http, clerk = world.http, world.fronts[0].clerk
        assert clerk is not None
        version = await clerk.put("a/k", "v")
        assert (await http.get("/ttl/a/k")).json() == {"ttl": None}

        done = await http.ask("PUT", "/ttl/a/k", b'{"ttl": 60}', JSON)

        assert (done.status, done.json()) == (200, {"ttl": 60})
        assert 50 < (await http.get("/ttl/a%2Fk")).json()["ttl"] <= 60
        assert (await http.ask("DELETE", "/ttl/a/k")).json() == {"ttl": None}
        assert await clerk.remaining("a/k") is None
        assert (await clerk.get_row("a/k")) == (b"v", version)
        await http.ask("PUT", "/ttl/a/k", b'{"ttl": 1}', JSON)
        await asyncio.sleep(10.0)
        for method, body in (("GET", b""), ("PUT", b'{"ttl": 60}'), ("DELETE", b"")):
            assert (await http.ask(method, "/ttl/a/k", body, JSON)).problem == "key-not-found"

    with_world(tmp_path, scenario)


@pytest.mark.long
@pytest.mark.parametrize("ttl", ["0", "0.0004", "-1", "1e3", "60 s", "nan", "315360001", "\xb2"])
def test_invalid_ttl_header_is_rejected(tmp_path: Path, ttl: str) -> None:
    async def scenario(world: World) -> None:
        done = await world.http.put("/kv/k", "v", shardkv_ttl=ttl)
        assert done.status == 400 and "tl must be" in done.json()["detail"]
        assert (await world.http.get("/kv/k")).status == 404

    with_world(tmp_path, scenario)


@pytest.mark.long
@pytest.mark.parametrize(
    "body", ["{}", '{"ttl": null}', '{"ttl": 0}', '{"ttl": "keep"}', '{"ttl": "60"}', "60", ""]
)
def test_ttl_route_rejects_a_missing_or_invalid_ttl(tmp_path: Path, body: str) -> None:
    """An accidentally omitted TTL must not make a key permanent."""

    async def scenario(world: World) -> None:
        clerk = world.fronts[0].clerk
        assert clerk is not None
        await clerk.put("k", "v", ttl=60)
        assert (await world.http.ask("PUT", "/ttl/k", body.encode(), JSON)).status == 400
        assert (await world.http.ask("PUT", "/ttl/k", b"60")).status == 415
        refused = await world.http.ask("DELETE", "/ttl/k", headers={"if-match": '"1"'})
        assert refused.status == 400, "the route cannot honor a version condition"
        assert await clerk.remaining("k") is not None

    with_world(tmp_path, scenario)


WRONG: dict[str, tuple[str, Any]] = {
    "no keys": ("/renew", {}),
    "none of them": ("/renew", {"keys": []}),
    "a key without its version": ("/renew", {"keys": [["k"]]}),
    "an absent key": ("/renew", {"keys": [["k", 0]]}),
    "a version that is text": ("/renew", {"keys": [["k", "1"]]}),
    "an empty key": ("/renew", {"keys": [["", 1]]}),
    "a key twice": ("/renew", {"keys": [["k", 1], ["k", 2]]}),
    "a delete with a ttl": ("/batch", {"operations": [{"op": "delete", "key": "k", "ttl": 5}]}),
    "a ttl that is text": (
        "/batch",
        {"operations": [{"op": "put", "key": "k", "value": "", "ttl": "5"}]},
    ),
    "a ttl that is too short": ("/add", {"key": "k", "ttl": 0.0004}),
}


@pytest.mark.long
@pytest.mark.parametrize(("path", "body"), WRONG.values(), ids=WRONG)
def test_invalid_ttl_in_a_request_body_is_rejected(tmp_path: Path, path: str, body: Any) -> None:
    async def scenario(world: World) -> None:
        assert (await post(world.http, path, body)).status == 400
        assert (await world.http.get("/kv/k")).status == 404

    with_world(tmp_path, scenario)


def test_overdue_key_reports_a_ttl_of_zero(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        clerk, admin = world.cluster.client()
        (shard,) = await clerk.shards_of([b"k"])
        await clerk.renew({"k": await clerk.put("k", "v", ttl=2)})
        for gid in world.cluster.gids:
            await admin.move(shard, gid)
        await asyncio.sleep(3)  # no lease expires for five seconds after a migration

        assert (await world.http.get("/ttl/k")).json() == {"ttl": 0}

    with_world(tmp_path, scenario)
