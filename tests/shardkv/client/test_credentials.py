"""Tests for client credentials and their protection from disclosure."""

import asyncio
import pickle
import traceback
from pathlib import Path
from typing import Any

import pytest

import shardkv
from labrpc.errors import Refused
from labrpc.grpc.client.discovery import ClusterInfo
from labrpc.grpc.tls import Tls, TlsMaterial
from shardkv import aio
from shardkv.access.tokens import Credential, derive_credential
from shardkv.client.credentials import (
    Login,
    credential_for,
    login_from_arguments,
    login_from_environment,
)
from shardkv.errors import InvalidArgument, Unauthenticated
from shardkv.settings.values import ConfigError

WEB = Credential("web", bytes(range(32)))
PASSWORD = "correct horse battery"
SALT = bytes(16)
OPEN = ClusterInfo(bytes(16), SALT)
NEAR, FAR = "127.0.0.1:7400", "10.0.0.7:7400"
SECURED = Tls(lambda: TlsMaterial(b"the CA"))


def given(**arguments: Any) -> Login | None:
    usual = {"endpoints": NEAR, "token": None, "user": None, "password": None, "clear_login": False}
    return login_from_arguments(**usual | arguments)[0]


def shown(login: Login | None, to: str = NEAR, tls: Tls | None = None) -> bytes:
    async def ask() -> bytes:
        show = await credential_for(login, OPEN, tls)
        return b"" if show is None else show(to)

    return asyncio.run(ask())


@pytest.mark.long
def test_credential_arguments_take_precedence_over_environment(tmp_path: Path) -> None:
    file = tmp_path / "web.token"
    file.write_text(WEB.token + "\n")
    secret = derive_credential("web", PASSWORD, SALT).wire_form

    assert shown(given(token=WEB.token)) == WEB.wire_form
    assert shown(given(token=file)) == WEB.wire_form
    assert shown(given(user="web", password=PASSWORD)) == secret
    assert shown(given(endpoints=f"web:{WEB.token}@{NEAR},{FAR}")) == WEB.wire_form
    assert shown(given(endpoints=f"web:correct%20horse%20battery@{NEAR}")) == secret
    assert given() is None

    variables = {
        "SHARDKV_TOKEN_FILE": str(file),
        "SHARDKV_TOKEN": Credential("other", WEB.secret).token,
        "SHARDKV_USER": "web",
        "SHARDKV_PASSWORD": PASSWORD,
    }
    assert shown(login_from_environment(variables)) == WEB.wire_form
    del variables["SHARDKV_TOKEN_FILE"]
    assert shown(login_from_environment(variables)).startswith(b"tskv1.other.")
    del variables["SHARDKV_TOKEN"]
    assert shown(login_from_environment(variables)) == secret
    assert login_from_environment({}) is None


def test_rotated_token_file_applies_to_next_connection(tmp_path: Path) -> None:
    file = tmp_path / "web.token"
    file.write_text(WEB.token)
    newer = WEB._replace(secret=bytes(32))

    async def scenario() -> None:
        show = await credential_for(given(token=file), OPEN, None)
        assert show is not None
        file.write_text("")  # the file is half written
        assert show(NEAR) == WEB.wire_form
        file.write_text(newer.token)
        assert show(NEAR) == newer.wire_form

    asyncio.run(scenario())


def test_credentials_are_sent_only_over_loopback_or_tls() -> None:
    login = given(token=WEB.token)
    assert login is not None
    login.check([NEAR, "localhost:1", "[::1]:1"], None)
    login.check([FAR], SECURED)
    assert shown(login, FAR, SECURED) == WEB.wire_form
    with pytest.raises(ConfigError, match="over an unencrypted connection"):
        login.check([NEAR, FAR], None)
    with pytest.raises(Refused, match="UNAUTHENTICATED: 10.0.0.7:7400"):  # noqa: RUF043
        shown(login, FAR)  # a node that was discovered later

    seen = given(token=WEB.token, clear_login=True)
    assert seen is not None
    seen.check([FAR], None)
    assert shown(seen, FAR) == WEB.wire_form


def test_missing_credentials_fail_fast_on_protected_cluster() -> None:
    async def scenario() -> None:
        protected = OPEN._replace(is_protected=True)
        with pytest.raises(Unauthenticated, match="this cluster asks who you are"):
            await credential_for(None, protected, None)
        assert (
            await credential_for(None, protected, Tls(lambda: TlsMaterial(b"CA", b"mine"))) is None
        )
        assert await credential_for(given(token=WEB.token), protected, None) is not None

    asyncio.run(scenario())


CONFUSED = {
    "no token": {"token": "T0p-secret"},
    "two logins": {"token": "T0p-secret", "user": "web"},
    "a password alone": {"password": "T0p-secret"},
    "no name": {"user": "No Name", "password": "T0p-secret"},
    "no secret in the URL": {"endpoints": "T0p-secret@localhost:1"},
    "two in URLs": {"endpoints": ["a:T0p-secret@localhost:1", "b:T0p-secret@localhost:2"]},
    "no port": {"endpoints": "web:T0p-secret@localhost"},
}


@pytest.mark.parametrize("arguments", CONFUSED.values(), ids=CONFUSED)
@pytest.mark.parametrize("connect", [shardkv.connect, aio.connect], ids=["blocking", "asyncio"])
def test_secrets_do_not_appear_in_errors_or_tracebacks(
    connect: Any, arguments: dict[str, Any]
) -> None:
    """Even a traceback with local variables must not show them, except in the application's
    frames."""

    async def opened() -> None:
        await connect(**{"endpoints": NEAR} | arguments)

    with pytest.raises(InvalidArgument) as caught:
        if connect is shardkv.connect:
            connect(**{"endpoints": NEAR} | arguments)
        else:
            asyncio.run(opened())
    ours = traceback.TracebackException.from_exception(caught.value, capture_locals=True)
    for frame in ours.stack:
        if "/tests/" not in frame.filename and "/asyncio/" not in frame.filename:
            assert "T0p-secret" not in str(frame.locals), f"{frame.filename} {frame.name}"
    assert "T0p-secret" not in str(caught.value)


def test_login_redacts_its_repr_and_cannot_be_pickled() -> None:
    for login in (given(token=WEB.token), given(user="web", password=PASSWORD)):
        assert repr(login) == "Login(web, ***)"
        with pytest.raises(TypeError, match="it contains a secret"):
            pickle.dumps(login)
