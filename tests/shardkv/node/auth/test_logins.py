"""Tests for the cost of verifying client passwords and the throttling of guesses."""

import asyncio
from base64 import b64encode
from collections.abc import Awaitable, Callable

import pytest

from labrpc.sim.loop import run
from shardkv.access.passwords import GUESS_SECONDS, GUESSES_MAX, WAITING_MAX
from shardkv.access.table import OPEN, UserIndex
from shardkv.access.tokens import Credential
from shardkv.errors import (
    InvalidArgument,
    InvalidCredentials,
    Overloaded,
    TooManyLogins,
    Unauthenticated,
)
from shardkv.node.auth.authenticator import Authenticator
from shardkv.node.auth.logins import CredentialVerifier
from tests.support.users import (
    OPS,
    PASSWORD,
    SALT,
    TABLE,
    password_credential,
    secret,
    with_password,
)

HERE, THERE = "10.0.0.7", "10.0.0.8"
RIGHT = password_credential("ops", PASSWORD)
USERS = UserIndex(1, TABLE.with_user(with_password(OPS)))
WRONG = "wrong horse battery"


class Endpoint:
    """An endpoint in virtual time, on which hashing a password takes 0.2 seconds."""

    def __init__(self, users: UserIndex = USERS) -> None:
        self.computed = 0
        self.authenticator = Authenticator(users, self._silent)
        self.logins = CredentialVerifier(
            self.authenticator, self._run_in_thread, asyncio.get_running_loop().time, bytes
        )

    async def _silent(self) -> None:
        """The controller does not answer."""

    async def _run_in_thread(self, work: Callable[[], Credential]) -> Credential:
        self.computed += 1
        await asyncio.sleep(0.2)
        return work()

    async def ask(self, password: str = PASSWORD, address: str = HERE, name: str = "ops") -> str:
        """Log in, and return the user's name or the name of the error."""
        try:
            return (await self.logins.verify_login(name, password, address)).name
        except (InvalidCredentials, Overloaded) as error:
            return type(error).__name__


def scenario(main: Callable[[], Awaitable[None]]) -> None:
    run(main())


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the password hash with a cheap function, since only the number of calls matters."""

    def computed(name: str, password: str, salt: bytes) -> Credential:
        assert salt == SALT
        return RIGHT if (name, password) == ("ops", PASSWORD) else Credential(name, bytes(32))

    monkeypatch.setattr("shardkv.access.tokens.derive_credential", computed)


def test_secrets_from_a_file_with_a_bom_and_crlf_are_accepted() -> None:
    async def main() -> None:
        endpoint = Endpoint()
        assert await endpoint.ask(f"\ufeff{PASSWORD}\r") == "ops"
        assert await endpoint.ask(f"\ufeff{WRONG}\r") == "InvalidCredentials"
        header = f"Bearer \ufeff{RIGHT.token}".encode()
        assert (await endpoint.logins.authenticate([header], HERE)).name == "ops"

    scenario(main)


def test_password_is_hashed_once_and_cached() -> None:
    async def main() -> None:
        endpoint = Endpoint()
        assert await asyncio.gather(*[endpoint.ask() for _ in range(100)]) == ["ops"] * 100
        assert await endpoint.ask() == "ops"
        assert endpoint.computed == 1

        endpoint.authenticator.replace(UserIndex(2, TABLE))  # without that password
        assert await endpoint.ask() == "InvalidCredentials"

    scenario(main)


def test_password_guesses_are_throttled_per_source() -> None:
    async def main() -> None:
        endpoint = Endpoint()
        assert await endpoint.ask() == "ops"
        for number in range(GUESSES_MAX):
            assert await endpoint.ask(f"{WRONG} {number}") == "InvalidCredentials"
        computed = endpoint.computed

        # Even the correct, cached password is rejected. Otherwise guesses would be free.
        assert [await endpoint.ask(some) for some in (WRONG, PASSWORD)] == ["TooManyLogins"] * 2
        assert endpoint.computed == computed
        assert await endpoint.ask(address=THERE) == "ops"
        assert await endpoint.ask(secret("ops").token) == "ops", "tokens cannot be guessed"

        await asyncio.sleep(GUESS_SECONDS)
        assert [await endpoint.ask(WRONG), await endpoint.ask(WRONG)] == [
            "InvalidCredentials",
            "TooManyLogins",
        ]

    scenario(main)


def test_concurrent_guesses_do_not_bypass_the_throttle() -> None:
    async def main() -> None:
        endpoint = Endpoint()
        guesses = [endpoint.ask(f"{WRONG} {number}") for number in range(WAITING_MAX)]
        outcomes = await asyncio.gather(*guesses)
        assert outcomes == ["InvalidCredentials"] * GUESSES_MAX + ["TooManyLogins"] * (
            WAITING_MAX - GUESSES_MAX
        )

    scenario(main)


def test_login_queue_is_bounded_under_a_flood() -> None:
    async def main() -> None:
        endpoint = Endpoint()
        flood = [endpoint.ask(WRONG, f"10.0.1.{number}", f"user{number}") for number in range(100)]
        outcomes = await asyncio.gather(*flood)
        assert outcomes.count("Overloaded") == 100 - WAITING_MAX - 1

    scenario(main)


def test_ipv6_addresses_in_one_prefix_share_a_throttle() -> None:
    async def main() -> None:
        endpoint = Endpoint()
        for number in range(GUESSES_MAX):
            await endpoint.ask(f"{WRONG} {number}", f"2001:db8:1:2::{number:x}")
        assert await endpoint.ask(WRONG, "2001:db8:1:2:ffff::1") == "TooManyLogins"
        assert await endpoint.ask(WRONG, "2001:db8:1:3::1") == "InvalidCredentials"

    scenario(main)


def test_basic_and_bearer_authorization_headers_are_accepted() -> None:
    def basic(text: str) -> list[bytes]:
        return [b"Basic " + b64encode(text.encode())]

    async def main() -> None:
        endpoint = Endpoint()
        token = secret("ops").token
        for shown in (
            [f"bearer {token}".encode()],
            basic(f"ops:{PASSWORD}"),
            basic(f"ops:{token}"),
        ):
            assert (await endpoint.logins.authenticate(shown, HERE)).name == "ops"
        wrong = (basic(f"web:{token}"), basic("ops"), [b"Basic ?"], [b"Bearer x"], basic("A b:x"))
        for shown in wrong:
            with pytest.raises(InvalidCredentials):
                await endpoint.logins.authenticate(shown, THERE)
        with pytest.raises(Unauthenticated):
            await endpoint.logins.authenticate([b"Digest x"], HERE)
        with pytest.raises(InvalidArgument):
            await endpoint.logins.authenticate(basic(f"ops:{PASSWORD}") * 2, HERE)

    scenario(main)


def test_open_cluster_hashes_no_passwords() -> None:
    async def main() -> None:
        endpoint = Endpoint(UserIndex(0, OPEN))
        assert (await endpoint.ask(WRONG), endpoint.computed) == ("anybody", 0)

    scenario(main)


def test_throttle_error_includes_retry_delay() -> None:
    error = TooManyLogins("ops", HERE, 6.0)

    assert str(error) == "too many wrong passwords for ops from 10.0.0.7; retry in 6 s"


def header(password: str = PASSWORD) -> list[bytes]:
    return [b"Basic " + b64encode(f"ops:{password}".encode())]


def test_a_cached_password_is_refused_while_its_address_is_throttled() -> None:
    async def main() -> None:
        endpoint = Endpoint()
        for address in (HERE, THERE):
            assert (await endpoint.logins.authenticate(header(), address)).name == "ops"
        for guess in range(GUESSES_MAX):
            with pytest.raises(InvalidCredentials):
                await endpoint.logins.authenticate(header(f"{WRONG} {guess}"), HERE)

        with pytest.raises(TooManyLogins):
            await endpoint.logins.authenticate(header(), HERE)
        assert (await endpoint.logins.authenticate(header(), THERE)).name == "ops"

    scenario(main)


@pytest.mark.parametrize("shown", [header(), [f"Bearer {secret('ops').token}".encode()]])
def test_a_cached_login_follows_every_change_of_the_users(shown: list[bytes]) -> None:
    async def main() -> None:
        endpoint = Endpoint()
        assert (await endpoint.logins.authenticate(shown, HERE)).is_operator

        demoted = with_password(OPS)._replace(is_operator=False)
        endpoint.authenticator.replace(UserIndex(2, TABLE.with_user(demoted)))
        assert not (await endpoint.logins.authenticate(shown, HERE)).is_operator

        endpoint.authenticator.replace(UserIndex(3, TABLE.without_user("ops")))
        with pytest.raises(InvalidCredentials):
            await endpoint.logins.authenticate(shown, HERE)

    scenario(main)
