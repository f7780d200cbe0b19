"""Tests that `POST /set` rejects headers that control when or how often a write is applied."""

from pathlib import Path

from tests.support.http import World, with_world


def test_set_rejects_conditional_and_idempotency_headers(tmp_path: Path) -> None:
    """The response has an ETag, so a client may assume that the route also accepts one."""

    async def scenario(world: World) -> None:
        http = world.http
        first = await http.ask("POST", "/set?key=k&value=mine")
        await http.ask("POST", "/set?key=k&value=theirs")
        for headers in (
            {"if-match": first.headers["etag"]},
            {"if-none-match": "*"},
            {"idempotency-key": "order-7"},
        ):
            refused = await http.ask("POST", "/set?key=k&value=late", headers=headers)
            assert refused.status == 400, headers
        assert (await http.get("/get?key=k")).body == b"theirs"

    with_world(tmp_path, scenario)
