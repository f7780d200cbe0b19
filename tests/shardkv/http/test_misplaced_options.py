"""Tests that every write route rejects every option in every place where it would have no effect.

The routes and their options come from the OpenAPI document, so a new one is covered automatically.
"""

import asyncio
import json
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from shardkv.http.route import Route
from shardkv.http.routes import ROUTES
from shardkv.http.schemas import COMPONENTS
from tests.support.http import JSON, OCTETS, Answer, World, with_world

FORM = {"content-type": "application/x-www-form-urlencoded"}
WRITES = [route for route in ROUTES if route.method != "GET" or route.path == "/set"]
SAFETY_OPTIONS = ("dry_run", "if_version", "ttl", "idempotency_key", "if_match", "if_none_match")
STANDARD_HEADERS = {"expect", "Shardkv-Confirm"}
"""These have a meaning of their own, or none, on every route."""


class Call(NamedTuple):
    target: str
    body: bytes
    headers: dict[str, str]

    def with_query(self, text: str) -> "Call":
        return self._replace(target=f"{self.target}{'&' if '?' in self.target else '?'}{text}")


def content_of(route: Route) -> dict[str, Any]:
    assert route.spec is not None, "a write route needs a specification"
    return dict(route.spec.get("requestBody", {}).get("content", {}))


def json_schema_of(route: Route) -> dict[str, Any]:
    schema = content_of(route).get("application/json", {}).get("schema", {})
    return dict(COMPONENTS[schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema)


def options_of(route: Route) -> dict[str, str]:
    """Return the place of each option: "query", "header" or "body"."""
    assert route.spec is not None
    places = {p["name"]: p["in"] for p in route.spec.get("parameters", ()) if p["in"] != "path"}
    return places | dict.fromkeys(json_schema_of(route).get("properties", ()), "body")


ALL_OPTIONS = sorted({*SAFETY_OPTIONS, *(name for each in WRITES for name in options_of(each))})
SAMPLES: dict[str, Any] = {
    "value": "new", "name": "ada", "secret": "s", "groups": {"2": ["n1", "n2", "n3"]}, "gids": [2],
    "shard": 0, "gid": 2, "node": "n2",
}  # fmt: skip
"""Valid values for the required fields of bodies that have no example."""


async def valid_call(world: World, route: Route) -> Call:
    """Return a request that the route accepts."""
    places, content = options_of(route), content_of(route)
    call = Call(route.path.replace("{key}", "file" if route.tag == "files" else "k"), b"", {})
    seen = (await world.http.get("/copies/k")).json()["seen"]
    for name, value in {"prefix": "k", "key": "k", "value": "new", "seen": seen}.items():
        if places.get(name) == "query":
            call = call.with_query(f"{name}={value}")
    if "Shardkv-Confirm" in places:
        call.headers["shardkv-confirm"] = route.kind
    if "application/json" in content:
        document = content["application/json"].get("example") or {
            name: SAMPLES[name] for name in json_schema_of(route)["required"]
        }
        return call._replace(body=json.dumps(document).encode(), headers=call.headers | JSON)
    return call._replace(body=b"new", headers=OCTETS) if content else call


def misplaced(route: Route, call: Call, name: str) -> Iterator[Call]:
    """Yield the request with the option in each place where the route does not take it."""
    place, content = options_of(route).get(name), content_of(route)
    if place != "query":
        yield call.with_query(f"{name}=1")
    if place != "body" and "application/json" in content:
        yield call._replace(body=json.dumps(json.loads(call.body) | {name: 1}).encode())
    if not content:
        yield call._replace(body=json.dumps({name: 1}).encode(), headers=JSON)
        yield call._replace(body=f"{name}=1".encode(), headers=FORM)
    is_header = name[0].isupper()
    if name in STANDARD_HEADERS or place == "header":
        return
    if is_header:
        yield call._replace(headers=call.headers | {name: "1"})
    elif name in SAFETY_OPTIONS:
        for spelling in (name, f"x-{name}".replace("_", "-")):
            yield call._replace(headers=call.headers | {spelling: "1"})
    elif place is not None:
        yield call._replace(headers=call.headers | {name.replace("_", "-"): "1"})


async def ask(world: World, route: Route, call: Call, **timing: float) -> Answer:
    return await world.http.ask(route.method, call.target, call.body, call.headers, **timing)


async def populate(world: World) -> None:
    await world.http.put("/kv/k", "old", shardkv_ttl="86400")
    await world.http.ask("PUT", "/files/file", b"old")
    for key in ("stock", "draft/1"):
        await world.http.put(f"/kv/{key}", "1")


async def state_of(world: World) -> object:
    """Return all keys with their versions, the TTL in hours, and the configuration number."""
    keys = (await world.http.get("/kv?values=true")).json()["keys"]
    ttl = (await world.http.get("/ttl/k")).json().get("ttl")
    assembly = world.fronts[0].node.assembly
    assert assembly is not None
    return keys, ttl and round(ttl / 3600), (await assembly.client.newest()).config.number


def route_id(route: Route) -> str:
    return f"{route.method} {route.path}"


async def check_rejections(world: World, route: Route, valid: Call, names: Iterable[str]) -> None:
    """Send each option in each wrong place. If the route has it, the error must say where."""
    places = options_of(route)
    words = {"query": "query parameter {}", "header": "header {}", "body": 'field "{}"'}
    for name in names:
        for call in misplaced(route, valid, name):
            answer = await ask(world, route, call)

            assert answer.status == 400, (route.method, call, answer)
            if name in places:
                advice = "use the " + words[places[name]].format(name)
                assert advice in answer.json()["detail"], (route.method, call, answer)


@pytest.mark.long
def test_every_route_rejects_its_own_and_the_safety_options_if_misplaced(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        await populate(world)
        before = await state_of(world)
        for route in WRITES:
            names = sorted({*options_of(route), *SAFETY_OPTIONS, "Shardkv-Ttl"})
            await check_rejections(world, route, await valid_call(world, route), names)
        assert await state_of(world) == before

    with_world(tmp_path, scenario, get_writes=True)


@pytest.mark.long_except("POST /cluster/compact")
@pytest.mark.parametrize("route", WRITES, ids=route_id)
def test_a_misplaced_option_is_rejected_and_nothing_is_written(
    route: Route, tmp_path: Path
) -> None:
    async def scenario(world: World) -> None:
        await populate(world)
        valid, before = await valid_call(world, route), await state_of(world)
        await check_rejections(world, route, valid, ALL_OPTIONS)
        assert await state_of(world) == before
        # Only the options were wrong. Every login fails, because the cluster has no users.
        status = (await ask(world, route, valid)).status
        assert status < 300 or (status, route.path) == (401, "/login")

    with_world(
        tmp_path, scenario, fronts=3, joined=1 if route.kind == "join" else 2, get_writes=True
    )


@pytest.mark.long
@pytest.mark.parametrize("route", [each for each in WRITES if not content_of(each)], ids=route_id)
def test_route_without_a_body_accepts_a_body_without_options(route: Route, tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        for body in (b"", b"{}", b" { }\r\n", b"\xef\xbb\xbf{}", b"null", b"[]", b'""', b"x"):
            await populate(world)
            call = (await valid_call(world, route))._replace(body=body, headers=JSON)

            assert (await ask(world, route, call)).status in (200, 204), body

    with_world(tmp_path, scenario, get_writes=True)


@pytest.mark.long
def test_no_write_is_applied_before_its_body_has_arrived(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        await populate(world)
        before = await state_of(world)
        calls = [(route, await valid_call(world, route)) for route in WRITES]

        answers = await asyncio.gather(*[ask(world, *each, pieces_seconds=31) for each in calls])

        assert [answer.problem for answer in answers] == ["body-too-slow"] * len(WRITES)
        assert await state_of(world) == before

    with_world(tmp_path, scenario, get_writes=True)
