"""Tests for how `connect()` without endpoints and the command line find a cluster."""

import os
from pathlib import Path

import pytest

import shardkv
from shardkv import ConfigError, TlsFiles, aio
from shardkv.cli.request import Request
from shardkv.client.credentials import Login
from shardkv.client_environment import connect_arguments


@pytest.fixture(autouse=True)
def empty_environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in [name for name in os.environ if name.startswith("SHARDKV_")]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)


def test_without_a_cluster_the_error_says_how_to_name_one() -> None:
    for connect in (shardkv.connect, aio.connect):
        with pytest.raises(ConfigError, match=r"pass endpoints to connect\(\), set SHARDKV_ENDP"):
            connect()


def test_an_invalid_variable_is_named_without_its_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHARDKV_ENDPOINTS", "web:hunter2@no-port")

    with pytest.raises(ConfigError, match="SHARDKV_ENDPOINTS: 'no-port'") as raised:
        shardkv.connect()

    assert "hunter2" not in str(raised.value)


def test_a_program_and_the_command_line_read_the_same_variables(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("SHARDKV_SEEDS", "seed:1")
    assert connect_arguments(None, None, clear_login=False)[:2] == (("seed:1",), None)

    monkeypatch.setenv("SHARDKV_ENDPOINTS", "web:hunter2@a:1, b:2")
    monkeypatch.setenv("SHARDKV_TLS_CA", "ca.pem")
    request = Request(None, 10, False)
    found = connect_arguments(None, None, clear_login=False)

    assert found == (request.addresses(), request.tls(), request.login())
    assert found == (
        ("a:1", "b:2"),
        TlsFiles(Path("ca.pem")),
        Login(name="web", password="hunter2"),
    )


def test_arguments_take_precedence(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("SHARDKV_ENDPOINTS", "web:hunter2@a:1")
    monkeypatch.setenv("SHARDKV_TLS_CA", "ca.pem")
    tls, login = TlsFiles(tmp_path / "own.pem"), Login(name="own", password="secret")

    assert connect_arguments(tls, login, clear_login=False) == (("a:1",), tls, login)
    assert connect_arguments(None, None, clear_login=True)[2].allow_cleartext
