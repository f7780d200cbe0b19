"""Queries for records over HTTP."""

from pathlib import Path
from urllib.parse import urlencode

from tests.support.http import World, with_world


def test_queries_have_pages_columns_and_counts(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        async def get(path: str = "/query", **given: object):
            return await world.http.get(f"{path}?{urlencode({'prefix': 'u/'} | given, doseq=True)}")

        kv = world.fronts[0].clerk
        users = kv.view("u/")
        await users.put_many({f"{n}": {"team": "ä+ &b", "id": 2**63 + n} for n in range(4)})
        await users.create_index("team", "id")
        await kv.put(b"u/\xff", '{"price": 0.10}')
        where = ["team=ä+ &b", f"id__gt={2**63}"]

        first = (await get(where=where, order="-id", columns="id,nmae", limit=2)).json()
        last = (await get(where=where, order="-id", token=first["token"])).json()

        assert first | {"token": None} == {
            "columns": ["id", "nmae"],
            "missing_columns": ["nmae"],
            "records": [{"key": f"u/{n}", "record": {"id": 2**63 + n}} for n in (3, 2)],
            "token": None,
        }
        assert last == {
            "columns": ["team", "id"],
            "missing_columns": [],
            "records": [{"key": "u/1", "record": {"team": "ä+ &b", "id": 2**63 + 1}}],
            "token": None,
        }
        assert (await get("/query/count", where=where)).json() == {"count": 3}
        assert (await get("/query/count")).json() == {"count": 5}
        assert b'{"key_base64":"dS//","record":{"price":0.10}}' in (await get()).body
        assert "(team, id)" in (await get(where="name=a")).json()["detail"]
        for wrong in (
            *({"where": each} for each in ("", "team", "name=a", b"team=\xff", "team:=a")),
            *({"order": ["id", "id"]}, {"columns": ""}, {"limit": 0}, {"token": first["token"]}),
        ):
            assert (await get(**wrong)).status == 400, wrong

    with_world(tmp_path, scenario)
