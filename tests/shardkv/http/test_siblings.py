"""Tests for hinted writes and siblings over HTTP and typed gRPC, including as a restricted user."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from labrpc.errors import Refused
from labrpc.grpc import kv_pb2 as kv
from shardkv.access.permissions import KeyPermissions
from shardkv.errors import PermissionDenied
from shardkv.frontend.authorized_store import AuthorizedStore
from shardkv.grpc_api.service import TypedService
from shardkv.node.hinted_handoff.service import HintedHandoffService
from shardkv.store.async_store import AsyncStore
from simulator.node import HINTS
from tests.support.http import World, series, with_world


async def cut_off(world: World) -> tuple[AsyncStore, AsyncStore]:
    """Enable hinted handoff for `cart/` on the HTTP node, and isolate that node. Return its client
    and a client of the other nodes."""
    front, cluster = world.fronts[0], world.cluster
    node, clerk = front.node, front.clerk
    assert node.assembly is not None and clerk is not None
    hint_queue = node.assembly.start_hinted_handoff(
        node.drive.disk(HINTS), ["cart/"], wall_ms=lambda: 0
    )
    clerk._internals.hints.use_node(HintedHandoffService(hint_queue).execute)
    assert (await world.http.put("/kv/cart/7?consistency=one", "tea")).json()["version"] == 1
    await clerk.put("cart/8", "salt")
    await asyncio.sleep(1)
    there, _ = cluster.client()
    others = [other.address for other in cluster.nodes.values() if other is not node]
    cluster.network.isolate(node.address, [*others, *cluster.client_addresses])
    await asyncio.sleep(3)
    await there.put("cart/7", "rum")
    return clerk, there


async def heal(world: World) -> None:
    world.cluster.network.heal()
    await asyncio.sleep(8)


def test_hinted_write_and_sibling_merge_over_http(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http, (_, there) = world.http, await cut_off(world)

        kept = await http.put("/kv/cart/7?consistency=one", "milk")
        assert (kept.status, kept.headers["shardkv-kept-by"]) == (202, "n1")
        assert (await http.ask("DELETE", "/kv/cart/8?consistency=one")).json()["kept_by"] == "n1"
        assert (await http.get("/kv/cart/7?consistency=one")).json()["value"] == "milk"
        asked = "/kv/cart/9?consistency=one&timeout=1"
        assert (await http.put(asked, "gin", if_none_match="*")).status in (503, 504)
        assert (await http.put("/kv/cart/9?consistency=stale", "gin")).status == 400
        assert (
            "n1 holds undelivered hinted writes to 2 keys"
            in (await http.get("/health")).body.decode()
        )
        assert (await http.get("/cluster")).json()["nodes"][0]["kept"]["keys"] == 2
        figures = series((await http.get("/metrics")).body)
        kinds = ("keys", "age_seconds", "damaged")
        assert [figures[f"shardkv_kept_{kind}"][0][1] for kind in kinds] == [2, 0, 0]

        await heal(world)
        counted = series((await http.get("/metrics")).body)["shardkv_kept_writes_total"]
        assert {labels["what"]: count for labels, count in counted} == {
            "kept": 2, "delivered": 1, "copied": 1, "dropped": 0,
        }  # fmt: skip
        assert (await http.get("/copies")).json() == {"keys": [{"key": "cart/7"}], "count": 1}
        found = (await http.get("/copies/cart/7")).json()
        assert [row["value"] for row in (found["own"], *found["copies"])] == ["rum", "milk"]
        assert (await http.put("/copies/cart/7", "both")).status == 400
        merge = f"/copies/cart/7?seen={found['seen']}"
        assert (await http.put(merge, "both")).json()["merged"] == 1
        assert (await http.ask("DELETE", merge)).problem == "version-mismatch"
        assert await there.get_many(["cart/7", "cart/8"]) == {"cart/7": b"both", "cart/8": None}

    with_world(tmp_path, scenario)


@pytest.mark.long
def test_hinted_write_and_siblings_over_grpc_as_a_restricted_user(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        clerk, there = await cut_off(world)
        store = AuthorizedStore(
            clerk, KeyPermissions("web", reads=(b"cart/7", b"cart/8"), writes=(b"cart/7",))
        )
        typed = TypedService(lambda: store, world.fronts[0].details)

        put = await typed.put(kv.PutRequest(key=b"cart/7", value=b"milk", consistency=kv.ONE), 5)
        assert (put.kept_by, put.version) == ("n1", 0)
        got = await typed.get(kv.GetRequest(key=b"cart/7", consistency=kv.ONE), 5)
        assert (got.found, got.value) == (True, b"milk")
        for call in (
            typed.delete(kv.DeleteRequest(key=b"cart/8", consistency=kv.ONE), 5),
            typed.copies(kv.CopiesRequest(key=b"cart/9"), 5),
        ):
            with pytest.raises(Refused, match="may not"):
                await call
        with pytest.raises(PermissionDenied):
            await store.merge(b"cart/8", b"mine", [])
        with pytest.raises(PermissionDenied):
            await store.with_copies(b"cart/")

        await heal(world)
        found = await typed.copies(kv.CopiesRequest(key=b"cart/7"), 5)
        assert [row.value for row in (found.own, *found.copies)] == [b"rum", b"milk"]
        merged = await typed.merge(kv.MergeRequest(key=b"cart/7", seen=found.seen), 5)
        assert (merged.version, merged.merged) == (found.own.version, 1)
        assert (await there.get("cart/7"), await there.copies("cart/7")) == (b"rum", [])

        async def removed_meanwhile() -> None:
            raise PermissionDenied("no longer")

        by = cast(
            Any, SimpleNamespace(ensure_authorized=removed_meanwhile, audit_failure=lambda _: None)
        )
        late = TypedService(lambda: store, world.fronts[0].details, principal=by)
        with pytest.raises(Refused, match="no longer"):
            await late.copies(kv.CopiesRequest(key=b"cart/7"), 5)

    with_world(tmp_path, scenario)


@pytest.mark.long
@pytest.mark.parametrize("ttl", [None, 3600])
def test_a_merge_preserves_the_ttl(tmp_path: Path, ttl: int | None) -> None:
    async def scenario(world: World) -> None:
        http, (_, there) = world.http, await cut_off(world)
        await http.put("/kv/cart/7?consistency=one", "milk")
        await heal(world)
        if ttl is not None:
            await there.expire("cart/7", ttl)

        seen = (await http.get("/copies/cart/7")).json()["seen"]
        assert (await http.put(f"/copies/cart/7?seen={seen}", "both")).json()["merged"] == 1

        ttl_row = await there.get_with_ttl("cart/7")
        assert (ttl_row.value, ttl_row.remaining) == (b"both", pytest.approx(ttl, abs=10))

    with_world(tmp_path, scenario)
