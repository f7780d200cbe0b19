"""Tests that range deletes need write permission for the whole range, until they finish."""

import asyncio
from pathlib import Path

import pytest

from shardkv.client import range_delete
from shardkv.errors import PermissionDenied
from tests.support.http import World, with_world
from tests.support.internal_rows import ID, collection, stored
from tests.support.limited_users import AuthorizedCluster
from tests.support.users import READER, TABLE, WRITER, bearer


def test_the_native_protocol_denies_a_range_beyond_the_users_prefix(tmp_path: Path) -> None:
    async def body(world: World) -> None:
        judged = AuthorizedCluster(world.cluster, world.fronts[0].logins.authenticator)
        writer, reader = judged.clerk(WRITER), judged.clerk(READER)
        async with judged.closing:
            await judged.ops.put_many(dict.fromkeys(("web", "web/a", "web/b", "x"), "v"))
            for denied in (
                lambda: reader.delete_prefix("web/"),
                lambda: writer.delete_prefix("web"),
                lambda: writer.delete_prefix("", all_keys=True),
                lambda: writer.delete_range("web/a", "y"),
            ):
                with pytest.raises(PermissionDenied, match="delete keys with prefix"):
                    await denied()

            assert await writer.delete_range("web/b", "web0") == 1
            assert await writer.delete_prefix("web/") == 1
            assert await judged.ops.count() == 2

    with_world(tmp_path, body, table=TABLE)


@pytest.mark.long
def test_an_http_delete_stops_when_its_user_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(range_delete, "FIRST_STEP_KEYS", 1)
    monkeypatch.setattr(range_delete, "STEP_KEYS", 1)
    monkeypatch.setattr(range_delete, "KEYS_PER_SECOND", 2)

    async def body(world: World) -> None:
        judged = AuthorizedCluster(world.cluster, world.fronts[0].logins.authenticator)
        async with judged.closing:
            await judged.ops.put_many({f"web/{{t}}{number}": "v" for number in range(20)})
            asking = asyncio.create_task(
                world.http.ask("DELETE", "/kv?prefix=web/", b"", bearer(WRITER))
            )
            await asyncio.sleep(2.3)
            judged.change(without=WRITER.name)
            answer = await asking
            await asyncio.sleep(20.0)

            assert answer.status == 401
            assert 0 < answer.json()["deleted"] == 20 - await judged.ops.count() < 20

    with_world(tmp_path, body, table=TABLE)


def test_a_restricted_user_deletes_only_its_own_collections(tmp_path: Path) -> None:
    own = collection(b"web/cart", b"{web/cart}/list/" + ID)
    other = collection(b"cart", b"{cart}/list/" + ID)

    async def scenario(world: World) -> None:
        cluster = AuthorizedCluster(world.cluster, world.fronts[0].logins.authenticator)
        writer = cluster.clerk(WRITER)
        async with cluster.closing:
            await cluster.ops.put_many({each.key: each.value for each in (*own, *other)})
            await writer.put("web/forged", other[-1].value)

            assert [row.key async for row in writer.list("{web/cart}")] == []
            assert await writer.count("{web/cart}") == 0
            assert await writer.delete_prefix("web/") == 2
            assert await stored(cluster.ops) == {each.key for each in other}

    with_world(tmp_path, scenario, table=TABLE)
