"""Tests for token expiry and last-use times on one node, in virtual time."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random

import pytest

from labrpc.sim.loop import run
from shardkv.access.table import OPEN, UserIndex
from shardkv.datadir import token_usage_file
from shardkv.errors import InvalidCredentials, TokenExpired
from shardkv.node.auth.authenticator import Authenticator
from shardkv.node.auth.logins import CredentialVerifier
from shardkv.node.auth.token_monitor import CLOCK_SECONDS, USAGE_SECONDS, TokenMonitor
from tests.support.http import JSON, World, run_inline, silent, with_world
from tests.support.users import OPS, TABLE, WRITER, bearer, secret

START = 1_800_000_000
EXPIRES = START + 150
TOKEN = WRITER.tokens[0]._replace(expires=EXPIRES)
EXPIRING = TABLE.with_user(WRITER._replace(secrets=(TOKEN,)))
HEADER = [bearer(WRITER)["authorization"].encode()]


@asynccontextmanager
async def node(directory: Path) -> AsyncIterator[CredentialVerifier]:
    loop = asyncio.get_running_loop()
    began = loop.time()
    authenticator = Authenticator(
        UserIndex(1, EXPIRING), silent, wall_clock=lambda: START + loop.time() - began
    )
    monitor = TokenMonitor(authenticator, directory, run_inline)
    monitor.start()
    try:
        yield CredentialVerifier(authenticator, run_inline, loop.time, Random(1).randbytes)
    finally:
        await monitor.close()


def test_a_cached_login_ends_when_its_token_expires(tmp_path: Path) -> None:
    async def main() -> None:
        async with node(tmp_path) as logins:
            await asyncio.sleep(149.99)
            assert (await logins.authenticate(HEADER, "host")).name == WRITER.name
            await asyncio.sleep(0.02)
            with pytest.raises(TokenExpired):
                await logins.authenticate(HEADER, "host")
            assert logins.authenticator.authenticate_locally(secret(OPS.name)) == OPS
            assert logins.authenticator.last_used[TOKEN.id] < EXPIRES

    run(main())


def test_a_step_of_the_clock_is_noticed(tmp_path: Path) -> None:
    async def main() -> None:
        async with node(tmp_path) as logins:
            await logins.authenticate(HEADER, "host")
            await asyncio.sleep(0.1)
            logins.authenticator.wall_clock = lambda: EXPIRES
            await asyncio.sleep(CLOCK_SECONDS)
            with pytest.raises(TokenExpired):
                await logins.authenticate(HEADER, "host")

    run(main())


def test_only_holder_of_expired_token_learns_it_expired() -> None:
    authenticator = Authenticator(UserIndex(1, EXPIRING), silent, wall_clock=lambda: EXPIRES)

    with pytest.raises(InvalidCredentials) as wrong:
        authenticator.authenticate_locally(secret(WRITER.name)._replace(secret=bytes(32)))
    assert type(wrong.value) is InvalidCredentials
    authenticator.replace(UserIndex(2, EXPIRING.with_user(OPEN.anybody)))
    assert authenticator.authenticate_locally(secret(WRITER.name)) == OPEN.anybody


def test_cached_logins_and_open_connections_count_as_use_and_are_saved(tmp_path: Path) -> None:
    async def main() -> None:
        async with node(tmp_path) as logins:
            authenticator = logins.authenticator

            def open_connection() -> None:
                authenticator.authenticate_locally(secret(OPS.name))

            authenticator.listen(open_connection)
            for _ in range(125):
                await logins.authenticate(HEADER, "host")
                await asyncio.sleep(1)
            after_a_crash = token_usage_file.read(tmp_path)
            assert after_a_crash[OPS.tokens[0].id] == START + 2 * USAGE_SECONDS
            assert after_a_crash[TOKEN.id] >= START + USAGE_SECONDS
            assert authenticator.last_used[TOKEN.id] >= START + 2 * USAGE_SECONDS
        async with node(tmp_path) as restarted:
            assert restarted.authenticator.last_used == authenticator.last_used
            restarted.authenticator.replace(UserIndex(2, EXPIRING.without_user(WRITER.name)))
        assert list(token_usage_file.read(tmp_path)) == [OPS.tokens[0].id]

    run(main())


@pytest.mark.parametrize(
    "content", [b"", b"\xff", b"[]", b'{"format": 2}', b'{"format": 1, "last_used": {"00": "x"}}']
)
def test_a_damaged_file_is_reported_and_ignored(
    tmp_path: Path, content: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / token_usage_file.FILE).write_bytes(content)

    assert token_usage_file.read(tmp_path) == {}
    assert token_usage_file.FILE in caplog.text


def test_a_web_ui_session_ends_with_its_token(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        http, authenticator = world.http, world.fronts[0].logins.authenticator
        body = json.dumps({"name": WRITER.name, "secret": secret(WRITER.name).token}).encode()
        authenticator.wall_clock = lambda: START
        response = await http.ask("POST", "/login", body, JSON)
        cookie = response.headers["set-cookie"].partition(";")[0]
        session = {"cookie": cookie, "shardkv-page": response.json()["page"]}
        assert (await http.get("/kv/web/a", **session)).status == 404

        authenticator.wall_clock = lambda: EXPIRES

        ended = await http.get("/kv/web/a", **session)
        assert (ended.problem, ended.json()["detail"]) == ("login-required", str(TokenExpired()))
        assert (await http.ask("POST", "/login", body, JSON)).problem == "token-expired"

    with_world(tmp_path, scenario, table=EXPIRING)
