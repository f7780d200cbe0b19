"""Tests for the password throttle, through a node and through the Redis gateway."""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from random import Random

import pytest

from labrpc.sim.loop import run
from shardkv.access import passwords
from shardkv.access.passwords import GUESSES_MAX, WAITING_MAX, PasswordChecker
from shardkv.access.table import UserIndex
from shardkv.access.tokens import Credential
from shardkv.errors import InvalidCredentials, Overloaded
from shardkv.node.auth.authenticator import Authenticator
from shardkv.node.auth.logins import CredentialVerifier
from shardkv.protocol.access import Identity
from shardkv.redis.accounts import Accounts, StoreSession
from shardkv.store.async_store import AsyncStore
from tests.support.fake_store import FakeStore
from tests.support.users import OPS, SALT, TABLE, with_password

OLD, NEW, NEXT = "the previous password", "the current password", "the upcoming password"


def quick_hash(name: str, password: str, salt: bytes) -> Credential:
    return Credential(name, hashlib.sha256(salt + password.encode()).digest())


class Server:
    """A node's logins and a gateway's accounts for one user, `ops`; `kind` selects one."""

    def __init__(self, kind: str) -> None:
        self.hashes = 0
        self._kind = kind
        self._version = 0
        self._authenticator = Authenticator(None, lambda: asyncio.sleep(0))
        time = asyncio.get_running_loop().time
        self._logins = CredentialVerifier(
            self._authenticator, self._run_in_thread, time, Random(1).randbytes
        )
        self.accounts = Accounts(self, time, Random(1), self._run_in_thread)
        self.set_password(NEW)

    def set_password(self, password: str) -> None:
        digest = hashlib.sha256(quick_hash("ops", password, SALT).secret).digest()
        self._version += 1
        user = OPS._replace(secrets=(with_password(OPS).secrets[-1]._replace(digest=digest),))
        self._authenticator.replace(UserIndex(self._version, TABLE.with_user(user)))

    async def login(self, password: str, name: str = "ops") -> str:
        login = self._logins.verify_login if self._kind == "node" else self.accounts.login
        try:
            await login(name, password, "10.0.0.7")
        except (InvalidCredentials, Overloaded) as error:
            return type(error).__name__
        return "ok"

    @property
    def checker(self) -> PasswordChecker:
        return (self._logins if self._kind == "node" else self.accounts)._passwords

    async def _run_in_thread(self, work: Callable[[], Credential]) -> Credential:
        self.hashes += 1
        await asyncio.sleep(0.2)
        return work()

    async def salt(self) -> bytes:
        return SALT

    @asynccontextmanager
    async def open_session(
        self, credential: Credential
    ) -> AsyncIterator[tuple[StoreSession, Identity]]:
        async def who(_: bool) -> Identity:
            return Identity(self._authenticator.authenticate_locally(credential).name, 1, (), ())

        first, store = await who(False), FakeStore()
        clerk = AsyncStore(store, store, rng=Random(1))
        yield StoreSession(clerk, who), first
        await clerk.close()


RunScenario = Callable[[Callable[[Server], Awaitable[None]]], None]


@pytest.fixture(params=["node", "gateway"])
def run_scenario(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> RunScenario:
    monkeypatch.setattr("shardkv.access.tokens.derive_credential", quick_hash)

    async def main(scenario: Callable[[Server], Awaitable[None]]) -> None:
        server = Server(request.param)
        await scenario(server)
        await server.accounts.close()

    return lambda scenario: run(main(scenario))


@pytest.mark.parametrize("stale", [[OLD], ["short"], [OLD, NEXT, "short"]])
def test_repeating_wrong_passwords_locks_nobody_out(
    run_scenario: RunScenario, stale: list[str]
) -> None:
    async def scenario(server: Server) -> None:
        for _ in range(5 * GUESSES_MAX):
            results = await asyncio.gather(*map(server.login, [*stale, *stale, NEW]))
            assert results == ["InvalidCredentials"] * 2 * len(stale) + ["ok"]
        assert server.hashes == len({*stale, NEW} - {"short"})

    run_scenario(scenario)


def test_a_password_change_applies_to_remembered_passwords(run_scenario: RunScenario) -> None:
    async def scenario(server: Server) -> None:
        assert [await server.login(NEW), await server.login(NEXT)] == ["ok", "InvalidCredentials"]
        server.set_password(NEXT)
        await asyncio.sleep(1.1)  # The gateway checks its open accounts once a second.
        for _ in range(2 * GUESSES_MAX):
            assert [await server.login(NEW), await server.login(NEXT)] == [
                "InvalidCredentials",
                "ok",
            ]

    run_scenario(scenario)


def test_correct_logins_do_not_earn_more_guesses(run_scenario: RunScenario) -> None:
    async def scenario(server: Server) -> None:
        results = []
        for number in range(3 * GUESSES_MAX):
            await server.login(NEW)
            results.append(await server.login(f"{OLD} {number}"))
        assert results.count("InvalidCredentials") == GUESSES_MAX
        assert {await server.login(each) for each in (NEW, f"{OLD} 0")} == {"TooManyLogins"}

    run_scenario(scenario)


def test_a_full_queue_does_not_make_guesses_free(run_scenario: RunScenario) -> None:
    async def scenario(server: Server) -> None:
        assert await server.login(NEW) == "ok"
        flood = [server.login(OLD, f"user{number}") for number in range(WAITING_MAX + 1)]
        guesses = [server.login(f"{OLD} {number}") for number in range(GUESSES_MAX)]
        results = await asyncio.gather(*flood, *guesses, server.login(NEW))
        assert results[len(flood) :] == ["Overloaded"] * GUESSES_MAX + ["TooManyLogins"]

    run_scenario(scenario)


def test_a_flood_of_names_neither_grows_memory_nor_lifts_the_throttle(
    run_scenario: RunScenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    for limit in ("SOURCES_MAX", "COUNTED_MAX", "CACHED_MAX"):
        monkeypatch.setattr(passwords, limit, 8)

    async def scenario(server: Server) -> None:
        for number in range(GUESSES_MAX):
            await server.login(f"{OLD} {number}")
        for number in range(100):
            await server.login("short", f"user{number}")
        assert await server.login(NEW) == "TooManyLogins"
        checker = server.checker
        assert len(checker._guesses) == len(checker._counted) == len(checker._unconfirmed) == 8

    run_scenario(scenario)


def test_no_password_is_retained_in_plain_text(run_scenario: RunScenario) -> None:
    async def scenario(server: Server) -> None:
        for password, name in ((NEW, "ops"), (OLD, "ops"), ("ops", NEXT)):
            await server.login(password, name)
        retained = repr((vars(server.checker), vars(server.checker._guesses)))
        assert "10.0.0.7" in retained
        assert not [password for password in (OLD, NEW, NEXT) if password in retained]

    run_scenario(scenario)
