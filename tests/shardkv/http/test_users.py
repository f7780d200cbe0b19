"""Tests for HTTP authorization, which call every route as every kind of user."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from shardkv.access.rules import AccessRule
from shardkv.access.table import OPEN, UserIndex
from shardkv.http.routes import ROUTES
from shardkv.node.auth.authenticator import Authenticator
from tests.support.http import JSON, Answer, World, silent, with_world
from tests.support.users import (
    NOBODY,
    OPS,
    OTHER,
    PASSWORD,
    READER,
    TABLE,
    WATCHER,
    WRITER,
    basic,
    bearer,
    secret,
    with_password,
)

Example = tuple[str, dict[str, Any] | bytes]
"""A request target and its body."""

READS: dict[str, Example] = {
    "GET /kv/{key}": ("/kv/web/a", b""),
    "GET /ttl/{key}": ("/ttl/web/a", b""),
    "GET /files/{key}": ("/files/web/f", b""),
    "GET /kv": ("/kv?prefix=web/", b""),
    "GET /count": ("/count?prefix=web/", b""),
    "GET /query": ("/query?prefix=web/", b""),
    "GET /query/count": ("/query/count?prefix=web/", b""),
    "GET /watch": ("/watch?prefix=web/", b""),
    "POST /snapshot": ("/snapshot", {"keys": ["web/a", "web/b"]}),
    "GET /copies": ("/copies?prefix=web/", b""),
    "GET /copies/{key}": ("/copies/web/a", b""),
    "GET /get": ("/get?key=web/a", b""),
    "GET /files": ("/files?prefix=web/", b""),
    "GET /usage": ("/usage?prefix=web/", b""),
    "GET /hot": ("/hot?prefix=web/", b""),
}
WAITING = ("GET /kv/{key}", "GET /kv", "GET /files", "POST /snapshot")
PUT = {"op": "put", "key": "web/a", "value": "1"}
WRITES: dict[str, Example] = {
    "PUT /kv/{key}": ("/kv/web/a", {"value": "1"}),
    "DELETE /kv/{key}": ("/kv/web/b", b""),
    "POST /append/{key}": ("/append/web/a", {"value": "1"}),
    "PUT /ttl/{key}": ("/ttl/web/a", {"ttl": 900}),
    "DELETE /ttl/{key}": ("/ttl/web/a", b""),
    "PUT /files/{key}": ("/files/web/f", b"content"),
    "DELETE /files/{key}": ("/files/web/f", b""),
    "POST /batch": ("/batch", {"operations": [PUT]}),
    "POST /txn": ("/txn", {"if": [{"key": "web/none", "version": 0}], "then": [PUT]}),
    "DELETE /kv": ("/kv?prefix=web/old/", b""),
    "POST /delete": ("/delete", {"keys": ["web/old"]}),
    "POST /add": ("/add", {"key": "web/n"}),
    "POST /renew": ("/renew", {"keys": [["web/a", 1]]}),
    "PUT /copies/{key}": ("/copies/web/a?seen=0", {"value": "1"}),
    "DELETE /copies/{key}": ("/copies/web/a?seen=0", b""),
    "POST /set": ("/set?key=web/a&value=1", b""),
    "GET /set": ("/set?key=web/a&value=1", b""),
}
CHALLENGE = 'Bearer realm="shardkv"'
LOGGED_IN = {WATCHER, OTHER, READER, WRITER, OPS}
MAY = {
    AccessRule.OPEN: {NOBODY, *LOGGED_IN},
    AccessRule.USER: LOGGED_IN,
    AccessRule.OPERATE: {OPS},
}


async def asked(world: World, method: str, example: Example, headers: dict[str, str]) -> Answer:
    target, given = example
    body = given if isinstance(given, bytes) else json.dumps(given).encode()
    kind = {} if isinstance(given, bytes) else JSON
    stays = 1.0 if target.startswith(("/watch", "/events")) else None
    return await world.http.ask(method, target, body, kind | headers, read_seconds=stays)


@pytest.mark.long
def test_every_route_requires_its_permission(tmp_path: Path) -> None:
    """A route without a rule fails this test, so every new route must declare who may call it."""

    async def scenario(world: World) -> None:
        for target, content in (("/kv/web/a", b"1"), ("/files/web/f", b"a file")):
            await world.http.ask("PUT", target, content, {**bearer(OPS), "content-type": ""})
        for route in ROUTES:
            name = f"{route.method} {route.path}"
            assert route.rule is not None, f"{name} has no rule"
            example = READS.get(name) or WRITES.get(name) or (route.path, b"")
            if route.rule is AccessRule.KEYS:
                may = {WRITER, OPS} if name in WRITES else {READER, WRITER, OPS}
                assert name in READS or name in WRITES, f"{name} has no example"
            else:
                may = MAY[route.rule]
            answers = {
                one: await asked(world, route.method, example, bearer(one)) for one in TABLE.users
            }
            refused = {
                one.name for one, response in answers.items() if response.status in (401, 403)
            }
            assert refused == {one.name for one in TABLE.users} - {one.name for one in may}, name
            for one in LOGGED_IN - may:
                assert answers[one].problem == "not-allowed", name
                challenge = answers[one].headers["www-authenticate"]
                assert challenge == f'{CHALLENGE}, error="insufficient_scope"', name
            if NOBODY not in may:
                assert answers[NOBODY].problem == "login-required", name
                assert answers[NOBODY].headers["www-authenticate"] == CHALLENGE, name

    with_world(tmp_path, scenario, table=TABLE, get_writes=True)


def test_permission_error_reveals_nothing_about_the_key(tmp_path: Path) -> None:
    """It reveals neither the key's existence, nor its version, nor whether it is a file."""

    async def scenario(world: World) -> None:
        await world.http.put("/kv/other/there", "1", **bearer(OPS))
        await world.http.ask("PUT", "/files/other/file", b"1", bearer(OPS))
        answers = set()
        for name in ("there", "file", "none"):
            for method, example in (
                ("GET", (f"/kv/other/{name}", b"")),
                ("GET", (f"/kv/other/{name}?wait=1", b"")),
                ("GET", (f"/files/other/{name}", b"")),
                ("GET", (f"/watch?key=other/{name}", b"")),
                ("DELETE", (f"/files/other/{name}", b"")),
                ("POST", ("/txn", {"if": [{"key": f"other/{name}", "at_least": 5}]})),
                ("POST", ("/txn", {"then": [PUT, {**PUT, "key": f"other/{name}"}]})),
                ("PUT", (f"/kv/other/{name}", {"value": "1"})),
            ):
                terms = {"if-none-match": '"3"'} if "wait" in str(example[0]) else {}
                response = await asked(world, method, example, bearer(WRITER) | terms)
                may_not = "read" if b"may not read" in response.body else "write"
                answers.add(
                    (response.status, may_not, response.body.replace(name.encode(), b"NAME"))
                )
        assert len(answers) == 2, answers
        assert (await world.http.get("/kv/web/a", **bearer(OPS))).status == 404, (
            "a transaction was partly applied"
        )

    with_world(tmp_path, scenario, table=TABLE)


def test_open_cluster_ignores_credentials(tmp_path: Path) -> None:
    """This lets clients get tokens before authentication is enabled, and lets proxies send their
    own."""

    async def scenario(world: World) -> None:
        plain = await world.http.get("/kv/a")
        for header in ("Bearer x", "Basic ?", "Negotiate x"):
            assert await world.http.get("/kv/a", authorization=header) == plain

    with_world(tmp_path, scenario, table=OPEN)


@pytest.mark.long
def test_password_and_client_certificate_authenticate_a_user(tmp_path: Path) -> None:
    table = TABLE.with_user(with_password(OPS)._replace(certificates=("ops.example",)))

    async def scenario(world: World) -> None:
        http, target = world.http, "/kv/a"
        assert (await http.get(target, **basic("ops", PASSWORD))).status == 404
        wrong = await http.get(target, **basic("ops", "wrong horse battery"))
        assert wrong.problem == "wrong-login"
        assert wrong.headers["www-authenticate"] == f'{CHALLENGE}, error="invalid_token"'
        for number in range(9):
            await http.get(target, **basic("ops", f"guess {number}"))
        slowed = await http.get(target, **basic("ops", PASSWORD))
        assert (slowed.problem, slowed.headers["retry-after"]) == ("too-many-logins", "6")

        http.certificate = ("ops.example",)
        assert (await http.get(target)).status == 404
        assert (await http.get(target, **bearer(WRITER))).problem == "not-allowed"
        for header in ("Forwarded", "X-Forwarded-Proto", "Via"):
            through_a_proxy = await http.get(target, **{header: "x"})
            assert through_a_proxy.problem == "login-required", header

    with_world(tmp_path, scenario, table=table)


def test_removing_a_user_ends_its_requests_within_a_second(tmp_path: Path) -> None:
    """This covers a stream, a long poll and an upload, whose file must not appear. Other users are
    unaffected."""
    removed = TABLE.without_user(WRITER.name)

    async def scenario(world: World) -> None:
        http, authenticator = world.http, world.fronts[0].logins.authenticator
        await http.put("/kv/web/a", "1", **bearer(OPS))
        loop = asyncio.get_running_loop()

        async def hears(one: Any, target: str, **terms: str) -> Answer:
            return await http.ask("GET", target, headers=bearer(one) | terms, read_seconds=8.0)

        async def writes() -> Answer:
            pieces = [bytes(64 << 10)] * 8
            return await http.ask("PUT", "/files/web/f", pieces, bearer(WRITER), pieces_seconds=0.5)

        asked = [
            hears(WRITER, "/watch?prefix=web/"),
            hears(OPS, "/watch?prefix=web/"),
            hears(WRITER, "/kv/web/new?wait=5", **{"if-none-match": '"0"'}),
            writes(),
        ]
        running = [loop.create_task(each) for each in asked]
        await asyncio.sleep(2.0)
        authenticator.replace(UserIndex(2, removed))
        await asyncio.sleep(0.0)
        await http.put("/kv/web/new", "after", **bearer(OPS))
        watched, other, waited, written = await asyncio.gather(*running)

        assert b"after" in other.body
        assert b"after" not in watched.body
        assert b"event: problem" in watched.body
        assert (waited.problem, written.problem) == ("wrong-login", "wrong-login")
        assert (await http.get("/files/web/f", **bearer(OPS))).status == 404

    with_world(tmp_path, scenario, table=TABLE)


def test_idle_watch_ends_when_its_permission_is_revoked(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http, authenticator = world.http, world.fronts[0].logins.authenticator
        waits = "/kv/web/new?wait=20"

        def hears(one: Any, target: str, **terms: str) -> "asyncio.Task[Answer]":
            leaves = 8.0 if one is READER else None
            asking = http.ask("GET", target, headers=bearer(one) | terms, read_seconds=leaves)
            return asyncio.ensure_future(asking)

        watched, other = [hears(one, "/watch?prefix=web/") for one in (WRITER, READER)]
        waited, stays = [hears(one, waits, **{"if-none-match": '"0"'}) for one in (WRITER, READER)]
        await asyncio.sleep(2.0)
        authenticator.replace(UserIndex(2, TABLE.with_user(WRITER._replace(writes=(b"else/",)))))
        await asyncio.sleep(0.5)

        assert b"not-allowed" in watched.result().body and waited.result().status == 403
        await http.put("/kv/web/new", "after", **bearer(OPS))
        assert b"after" in (await other).body and b"after" in (await stays).body

    with_world(tmp_path, scenario, table=TABLE)


def test_in_flight_request_fails_if_its_permission_is_revoked(tmp_path: Path) -> None:
    """The user remains, but with another prefix. Its request bodies arrive late, and its reads
    wait."""

    async def scenario(world: World) -> None:
        http, authenticator, shown = (
            world.http,
            world.fronts[0].logins.authenticator,
            bearer(WRITER),
        )
        await http.put("/kv/web/a", "1", **bearer(OPS))
        known = {"if-none-match": (await http.put("/kv/web/b", "1", **shown)).headers["etag"]}
        for server in [each for gid in world.cluster.gids for each in world.cluster.servers(gid)]:
            for shard in range(world.cluster.nshards):
                server.incoming.hold(shard)  # delays each operation briefly
        waiting = asyncio.gather(
            http.ask("PUT", "/kv/web/a", b'{"value": "2"}', JSON | shown, pieces_seconds=1),
            http.ask("DELETE", "/kv/web/a", b"late", shown, pieces_seconds=1),
            http.ask("GET", "/kv/web/b?wait=20", headers=shown | known),
            *[asked(world, name.split()[0], READS[name], shown) for name in WAITING],
        )
        await asyncio.sleep(0.01)
        authenticator.replace(UserIndex(2, TABLE.with_user(WRITER._replace(writes=(b"else/",)))))
        await asyncio.sleep(3)
        await http.ask("DELETE", "/kv/web/b", headers=bearer(OPS))

        assert [answer.status for answer in await waiting] == [403] * (3 + len(WAITING))
        assert (await http.get("/kv/web/a", **bearer(OPS))).json()["value"] == "1"

    with_world(tmp_path, scenario, table=TABLE)


def test_enabling_authentication_keeps_authorized_requests_running(tmp_path: Path) -> None:
    """Requests for keys that the user may not access are terminated."""

    async def scenario(world: World) -> None:
        http, shown = world.http, bearer(WRITER)
        waiting = asyncio.gather(
            http.ask("GET", "/watch?prefix=web/", headers=shown, read_seconds=2),
            http.ask("GET", "/watch?prefix=", headers=shown, read_seconds=2),
            http.ask("PUT", "/files/web/f", [b"a", b"b"], shown, pieces_seconds=0.4),
            http.ask("DELETE", "/kv/other/a", b"late", shown, pieces_seconds=1),
        )
        await asyncio.sleep(0.5)
        await http.put("/kv/web/b", "before")
        reading = asyncio.ensure_future(http.get("/kv/web/b", **shown))
        await asyncio.sleep(0)
        world.fronts[0].logins.authenticator.replace(UserIndex(2, TABLE))
        await http.put("/kv/web/a", "after", **bearer(OPS))

        own, everything, written, deleted = await waiting
        assert b"after" in own.body and b"problem" not in own.body
        assert b"after" not in everything.body and b"not-allowed" in everything.body
        assert [written.status, deleted.status, (await reading).status] == [200, 403, 200]

    with_world(tmp_path, scenario, table=OPEN)


def test_only_operators_see_key_names_in_warnings(tmp_path: Path) -> None:
    """Other users see only the count, and unauthenticated clients see only readiness."""

    def warnings(named: bool) -> tuple[str, ...]:
        return ("secret/7 is locked" if named else "1 key is locked",)

    async def scenario(world: World) -> None:
        ready = {"status": "healthy", "node": "n1", "reasons": []}
        for one, path, expected in (
            (OPS, "/health", ["secret/7 is locked"]),
            (WRITER, "/health", ["1 key is locked"]),
            (NOBODY, "/readyz", []),
        ):
            response = await world.http.get(path, **bearer(one))
            assert (response.status, response.json()) == (200, ready | {"warnings": expected}), (
                one.name
            )

    with_world(tmp_path, scenario, table=TABLE, warnings=warnings)


def test_node_rejects_requests_until_it_has_the_user_table(tmp_path: Path) -> None:
    """While the cluster is still bootstrapping, anybody may read the node's status."""

    async def scenario(world: World) -> None:
        front = world.fronts[0]
        for bootstrapping, statuses in ((True, [200, 200, 503]), (False, [503, 200, 503])):
            front.logins.authenticator = Authenticator(None, silent, bootstrapping=bootstrapping)
            asked = [await world.http.get(path) for path in ("/status", "/readyz", "/kv/a")]
            assert [answer.status for answer in asked] == statuses, bootstrapping

    with_world(tmp_path, scenario)


def test_ui_login_needs_both_a_cookie_and_a_second_secret(tmp_path: Path) -> None:
    """A browser sends the cookie to every port of the host, so the cookie alone only permits
    viewing the cluster."""

    async def scenario(world: World) -> None:
        http, authenticator = world.http, world.fronts[0].logins.authenticator

        async def log_in(shown: str, **headers: str) -> Answer:
            body = json.dumps({"name": "ops", "secret": shown}).encode()
            return await http.ask("POST", "/login", body, JSON | headers)

        assert (await log_in("wrong")).problem == "wrong-login"
        response = await log_in(secret("ops").token)
        cookie, _, terms = response.headers["set-cookie"].partition("; ")
        assert cookie.startswith("shardkv-7402=")
        assert terms == "Max-Age=43200; Path=/; HttpOnly; SameSite=Strict"
        alone = {"cookie": f"other=1; {cookie}"}
        both = alone | {"shardkv-page": response.json()["page"]}

        assert (await http.get("/cluster", **alone)).status == 200
        for headers in (alone, alone | {"shardkv-page": "1"}, {"shardkv-page": "1"}):
            assert (await http.get("/kv/a", **headers)).problem == "login-required"
        assert (await http.get("/kv/a", **both)).status == 404
        assert (await http.get("/whoami", **both)).json()["operate"]
        assert (await http.get("/set?key=a&value=1", **both)).problem == "login-required"

        authenticator.replace(UserIndex(2, TABLE.with_user(with_password(OPS))))
        assert (await http.get("/cluster", **both)).problem == "login-required", (
            "new credentials invalidate the login"
        )
        authenticator.replace(UserIndex(3, TABLE))
        assert (await http.get("/cluster", **both)).status == 200

        assert (await log_in("wrong", **alone)).problem == "wrong-login"
        assert (await http.get("/cluster", **both)).status == 200
        response = await log_in(secret("ops").token, **alone)
        assert (await http.get("/cluster", **both)).problem == "login-required", "it was replaced"
        second = {"cookie": response.headers["set-cookie"].partition("; ")[0]}
        assert (await http.get("/cluster", **second)).status == 200
        second["shardkv-page"] = response.json()["page"]
        watch = asyncio.ensure_future(http.ask("GET", "/watch", headers=second, read_seconds=5))
        await asyncio.sleep(1)
        assert (await http.ask("POST", "/logout", headers=second)).status == 204
        await http.put("/kv/a", "after the logout", **bearer(OPS))
        heard = (await watch).body
        assert b"event: ready" in heard and b"after the logout" not in heard
        assert (await http.get("/cluster", **second)).problem == "login-required"

    with_world(tmp_path, scenario, table=TABLE, get_writes=True)
